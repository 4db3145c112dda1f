#!/usr/bin/env bash
# Runs the tests of one kind of lab device, unless they have passed on this host with the same sources.
# Usage: if_changed.sh FOLDER rdma|nvme [CARGO_FLAG...]. FOLDER contains the checksum of the sources that have passed.
set -euo pipefail

here="$(cd "$(dirname "$0")" && pwd)"
root="$here/../.."
folder="$1"
devices="$2"
case "$devices" in
  rdma) sources=(fabric proto crypto/tls tests/lab) ;;
  nvme) sources=(store/src/nvme/device tests/lab) ;;
  *) sed -n 's/^# \(Usage: .*\)/\1/p' "$0" >&2; exit 2 ;;
esac

checksum="$(cd "$root" && find "${sources[@]}" -type f ! -name '*.md' -print0 | sort -z | xargs -0 sha256sum | sha256sum)"
passed="$folder/passed-$devices"
if [ "$(cat "$passed" 2>/dev/null || true)" = "$checksum" ]; then
  echo "lab: the $devices tests have passed with these sources; run.sh runs them again"
  exit 0
fi
"$here/run.sh" "$@"
printf '%s' "$checksum" >"$passed"
