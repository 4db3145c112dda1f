#!/usr/bin/env bash
# Compiles the programs and the Python module of a release, and prints their folder.
# Usage: compile.sh ARCH, with x86_64 or aarch64. The programs of requirements.txt must be on the PATH.
set -euo pipefail

"$(dirname "$0")/cargo.sh" "$1" build -p hearth -p hearth-python >&2
echo "$CARGO_TARGET_DIR/$1-unknown-linux-gnu/dist"
