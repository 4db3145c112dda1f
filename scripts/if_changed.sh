#!/usr/bin/env bash
# Runs a command unless it has already passed on this machine with the same sources.
# The sources are the folders of PACKAGE and of all crates that it depends on, the files of the build, and the compiler.
# Usage: if_changed.sh PACKAGE COMMAND...
set -euo pipefail
cd "$(dirname "$0")/.."

package="$1"
shift
# Without Git, nothing lists the sources.
[ -e .git ] || exec "$@"

# Cargo prints each crate of the workspace as `NAME VERSION (FOLDER)`, with ` (*)` if it repeats.
folders="$(cargo tree --locked --package "$package" --all-features --prefix none |
  sed -n 's/ (\*)$//; s/^hearth[^(]*(\(.*\))$/\1/p' | sort -u)"
mapfile -t folders <<<"$folders"
# Documents do not change a result. Git still lists a file that was deleted but not committed.
sources="$(git ls-files -z --cached --others --exclude-standard -- "${folders[@]}" Cargo.toml Cargo.lock Makefile .cargo ':!*.md' |
  { xargs -0 sha256sum 2>/dev/null || true; })"
digest="$(echo "$* $(rustc --version) ${SEED:-} ${TEST_FLAGS:-} $sources" | sha256sum | cut -d ' ' -f 1)"

record="${CARGO_TARGET_DIR:-target}/passed/$digest"
if [ -e "$record" ]; then
  echo "skipped '$*': it has passed with these sources of $package"
  exit 0
fi
"$@"
mkdir -p "$(dirname "$record")"
touch "$record"
