name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  # The steps of `make check`, on five machines.
  check:
    runs-on: ubuntu-24.04
    strategy:
      fail-fast: false
      matrix:
        targets:
          - lint
          - test SUITE=sim
          - demo test
          - test SUITE="faults python release guides-without-engine"
          - test SUITE=adapters
    steps:
      - uses: actions/checkout@v4
        with:
          # The checks compare the golden files with their history, and build the previous release.
          fetch-depth: 0
      - run: make --keep-going JOBS="$(nproc)" ${{ matrix.targets }}
