#!/usr/bin/env bash
# Runs in the emulated machine. Runs the ignored tests of each BINARY, which need RDMA. Usage: rdma.sh FILTER BINARY...
set -euo pipefail

"$(dirname "$0")/cable.sh"
modprobe nvme
export HEARTH_TEST_NVME=/dev/nvme0n1
filter="$1"
shift
failed=0
# One test at a time, because they share the cable and two emulated processors.
for binary in "$@"; do
  # A binary succeeds if it has no such test.
  if [[ "$("$binary" --ignored --list)" != *": test"* ]]; then
    echo "lab: $binary has no ignored test" >&2
    failed=1
  fi
  "$binary" "$filter" --ignored --test-threads 1 || failed=1
done
exit $failed
