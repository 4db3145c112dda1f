name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  # The steps of `.ci/run` that need no root.
  check:
    runs-on: ubuntu-24.04
    strategy:
      fail-fast: false
      matrix:
        targets:
          - lint
          - test test-python
          - test-adapters test-vllm-restart
    steps:
      - uses: actions/checkout@v4
      - run: make --keep-going JOBS=$(nproc) ${{ matrix.targets }}
