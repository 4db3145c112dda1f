#!/usr/bin/env bash
# Fails if the packages of a release, which `make build` and `make dist` select, enable code for tests, such as planted bugs.
# Cargo unifies features, so one dependency in any of these packages would add that code to all programs.
set -euo pipefail
cd "$(dirname "$0")/.."

features="$(cargo tree --locked --edges normal,build --prefix none --format '{p} {f}' \
  -p hearth-server -p hearth-cli -p hearth-bench -p hearth-gateway -p hearth-python -p hearth-fake-cuda)"
if grep -E '^hearth-.*[ ,](sim|planted-bugs|shuttle|next-release)([ ,]|$)' <<<"$features"; then
  echo "the programs contain test code: remove these features from the dependencies of the product's crates" >&2
  exit 1
fi
