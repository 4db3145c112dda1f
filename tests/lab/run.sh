#!/usr/bin/env bash
# Builds the tests on this host, and runs those that need special devices in the emulated machine.
# Usage: run.sh FOLDER rdma|nvme [CARGO_FLAG...]. FOLDER contains the machine. FILTER selects tests by name.
set -euo pipefail

here="$(cd "$(dirname "$0")" && pwd)"
folder="$1"
devices="$2"
shift 2
case "$devices" in
  rdma) targets=(--lib --test contract --test rdma) tests=(hearth_fabric contract rdma) machine=(--nvme 512M/512) ;;
  nvme)
    targets=(--lib --test large_host) tests=(hearth_store large_host)
    machine=(--numa --nvme 256M/512 --nvme 256M/4096 --nvme 1G/512)
    ;;
  *) sed -n 's/^# \(Usage: .*\)/\1/p' "$0" >&2; exit 2 ;;
esac

"$here/setup.sh" "$folder"
echo "lab: building the tests"
built="$(cargo test "$@" --no-run "${targets[@]}" 2>&1)" || { printf '%s\n' "$built" >&2; exit 1; }
# The guest expects the binaries in the order of `tests`, which is not that of Cargo.
binaries=()
for name in "${tests[@]}"; do
  mapfile -t found < <(sed -nE "s/^ *Executable .*\\((.*\\/$name-[0-9a-f]+)\\)$/\\1/p" <<<"$built")
  [ ${#found[@]} -gt 0 ] || { printf 'lab: the tests %s were not built:\n%s\n' "$name" "$built" >&2; exit 1; }
  binaries+=("${found[@]}")
done
# Cargo does not run these tests, so it cannot name the programs that it has built with them.
programs="$(realpath "$(dirname "${binaries[0]}")/..")"
"$here/boot.sh" "$folder" "${machine[@]}" -- env CARGO_BIN_EXE_hearthd="$programs/hearthd" CARGO_BIN_EXE_hearth="$programs/hearth" \
  "$here/guest/$devices.sh" "${FILTER:-}" "${binaries[@]}"
