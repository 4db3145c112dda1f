# Builds and tests the artifacts of a tag. It publishes nothing: the files stay with the run (docs/internals/release.md).
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  tag:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v4
      - run: deploy/dist/check_tag.py "$GITHUB_REF_NAME"

  artifacts:
    needs: tag
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 180
    container:
      # The image of Hearth consists of packages of the system that builds it.
      image: rust:1.95-bookworm
      # The test of that image mounts folders, and nodes use io_uring.
      options: --privileged
    steps:
      - uses: actions/checkout@v4
        with:
          # The tests build the previous release.
          fetch-depth: 0
      - uses: azure/setup-helm@v4
      # The files belong to another user than that of the container, and the artifacts record the commit.
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: make JOBS="$(nproc)" dist
      - run: make JOBS="$(nproc)" test SUITE=dist
      - uses: actions/upload-artifact@v4
        with:
          name: hearth-${{ github.ref_name }}-${{ runner.arch }}
          path: dist/
          if-no-files-found: error
