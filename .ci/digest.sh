#!/usr/bin/env bash
# Prints a digest of the inputs of a suite. An input is a path, or a crate, which stands for its folder and those of all
# crates that it depends on. The files of the build, the compilers and the variables that select tests always count.
# Usage: digest.sh INPUT...
set -euo pipefail
cd "$(dirname "$0")/.."

paths=(Cargo.toml Cargo.lock Makefile tests/suites.mk scripts/{variables,environments}.mk .cargo scripts/{cargo_test,setup,venv}.sh testkit/own_network.sh)
packages=()
for input in "$@"; do
  if [ -e "$input" ]; then paths+=("$input"); else packages+=(--package "$input"); fi
done

# Cargo prints each crate of the workspace as `NAME VERSION (FOLDER)`, with ` (*)` if it repeats.
folders="$(cargo tree --locked "${packages[@]}" --all-features --prefix none | sed -n 's/ (\*)$//; s/^hearth[^(]*(\(.*\))$/\1/p' | sort -u)"
mapfile -t folders <<<"$folders"

list() { git ls-files -z --cached --others --exclude-standard -- "$@"; }
{
  echo "$* $(rustc --version) $(python3 --version) ${SEED:-} ${TEST_FLAGS:-} ${PYTEST_FLAGS:-} ${PREVIOUS_RELEASE:-}"
  # The documents of a crate do not change a result. Git still lists a file that was deleted but not committed.
  { list "${paths[@]}" && list "${folders[@]}" ':!*.md'; } | { xargs -0 sha256sum 2>/dev/null || true; }
} | sha256sum | cut -d ' ' -f 1
