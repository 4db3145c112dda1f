#!/usr/bin/env bash
# Builds a commit of this repository, unless that was done before, and prints the folder of the result. The folder has the
# programs, the Python package in python/, and the sources in source/.
# Usage: build_commit.sh COMMIT [CARGO_FLAG...]. CARGO_TARGET_DIR is the folder of the development build.
set -euo pipefail
cd "$(dirname "$0")/../.."

commit="$(git rev-parse --verify --quiet "$1^{commit}")" ||
  { echo "release: this clone has no commit $1. If it is shallow, run: git fetch --unshallow" >&2; exit 1; }
shift
folder="$CARGO_TARGET_DIR/commits/$commit"

if [ ! -e "$folder" ]; then
  echo "release: compiling commit $commit" >&2
  draft="$folder.draft"
  rm -rf "$draft"
  mkdir -p "$draft/source" "$draft/target" "$draft/python"
  git archive "$commit" | tar --extract --directory "$draft/source"

  # The two builds would overwrite each other's files in one target folder. A copy of the dependencies saves their compilation.
  (cd "$CARGO_TARGET_DIR" && tar --create --format=posix --exclude='*hearth*' rocksdb debug/{.fingerprint,build,deps/lib*}) |
    tar --extract --directory "$draft/target"
  # With the examples, Cargo selects the features of the development build.
  (cd "$draft/source" && CARGO_INCREMENTAL=0 cargo build --target-dir ../target "$@" --lib --bins --example put_and_get)

  mv "$draft"/target/debug/{hearthd,hearth,hearth-gateway} "$draft"
  cp -r "$draft/source/python/hearth" "$draft/python"
  mv "$draft/target/debug/lib_hearth.so" "$draft/python/hearth/_hearth.abi3.so"
  rm -rf "$draft/target"
  mv "$draft" "$folder"
fi
echo "$folder"
