#!/usr/bin/env bash
# Runs a command, unless it has passed on this host with the same sources.
# Usage: if_changed.sh RECORD SOURCE... -- COMMAND...
# The file RECORD contains the checksum of the sources and the command that has passed with them.
# Paths of sources begin at the repository's root.
set -euo pipefail
cd "$(dirname "$0")/.."

record="${1:-}"
sources=()
while shift && [ "${1:---}" != -- ]; do
  sources+=("$1")
done
[ ${#sources[@]} -gt 0 ] && [ $# -gt 1 ] || { sed -n 's/^# \(Usage: .*\)/\1/p' scripts/if_changed.sh >&2; exit 2; }
shift

checksum="$(find "${sources[@]}" \( -name __pycache__ -o -name target \) -prune -o -type f ! -name '*.md' -print0 |
  LC_ALL=C sort -z | xargs -0 sha256sum | sha256sum) $*"
if [ "$(cat "$record" 2>/dev/null || true)" = "$checksum" ]; then
  echo "SKIPPED: '$*' has passed with the same ${sources[*]}. Remove $record to run it again."
  exit 0
fi
"$@"
mkdir -p "$(dirname "$record")"
printf '%s' "$checksum" >"$record"
