#!/usr/bin/env bash
# Runs in the emulated machine. Tests the store's device drivers on two raw NVMe controllers, with sectors of 512 bytes
# and 4 KiB, and on files on a third one with ext4. Then tests a node on two NUMA nodes.
# Usage: nvme.sh FILTER STORE_TESTS LARGE_HOST_TESTS
set -euo pipefail

for module in nvme ext4 loop; do modprobe "$module"; done
mkfs.ext4 -q /dev/nvme2n1
mkdir -p /run/files
mount /dev/nvme2n1 /run/files
export TMPDIR=/run/files HEARTH_TEST_NVME=/dev/nvme0n1:/dev/nvme1n1
grep . /sys/block/nvme*/queue/logical_block_size
filter="$1"

# Runs the tests of BINARY that match FILTER, or else NAME. Usage: run BINARY NAME FLAG...
run() {
  # A binary succeeds if no test matches.
  if [ -z "$filter" ] && [[ "$("$@" --list)" != *": test"* ]]; then
    echo "lab: $1 has no test that matches $2" >&2
    exit 1
  fi
  "$1" "${filter:-$2}" "${@:3}"
}

# Loop devices of this kernel do not return errors after the end of their file.
run "$2" device:: --test-threads 2 --skip a_lost_block_device
run "$2" every_driver_serves_an_nvme_controller --ignored
run "$3" numa_nodes --ignored
