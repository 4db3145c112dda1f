#!/usr/bin/env bash
# Runs a command with less CPU time or a slow disk, to find tests that depend on the speed of the machine.
# Usage: slow.sh busy|third|disk COMMAND...
#   busy   next to one busy loop per core
#   third  with a third of the CPU time of all cores, through a control group (root)
#   disk   with DISK_MIB_PER_S (default 30) and DISK_IOPS (default 500) for the disk of the temporary folder, through a
#          control group (root). With control groups of version 1, writes to the page cache are slow only when synced.
set -euo pipefail

condition="${1:-}"
[ $# -gt 1 ] || { sed -n 's/^# \(Usage: .*\)/\1/p' "$0" >&2; exit 2; }
shift
cores="$(nproc)"

# Runs a command in the control group $group, and removes the group afterwards.
run_in_group() {
  # Processes that outlive the command keep the group.
  trap 'rmdir "$group" 2>/dev/null || true' EXIT
  (echo "$BASHPID" >"$group/cgroup.procs" && exec "$@")
}

case "$condition" in
  busy)
    loops=()
    for _ in $(seq "$cores"); do
      while :; do :; done &
      loops+=($!)
    done
    trap 'kill "${loops[@]}"' EXIT
    "$@"
    ;;
  third)
    period_us=100000
    quota_us=$((period_us * cores / 3))
    if [ -e /sys/fs/cgroup/cgroup.controllers ]; then
      group="/sys/fs/cgroup/hearth-slow-$$"
      mkdir "$group"
      echo "$quota_us $period_us" >"$group/cpu.max"
    else
      group="/sys/fs/cgroup/cpu/hearth-slow-$$"
      mkdir "$group"
      echo "$period_us" >"$group/cpu.cfs_period_us"
      echo "$quota_us" >"$group/cpu.cfs_quota_us"
    fi
    run_in_group "$@"
    ;;
  disk)
    bytes_per_s=$((${DISK_MIB_PER_S:-30} << 20))
    iops="${DISK_IOPS:-500}"
    folder="${TMPDIR:-/tmp}"
    device="/sys/dev/block/$(stat --format=%Hd:%Ld "$folder")"
    [ -e "$device" ] || { echo "slow.sh: $folder is not on a block device; set TMPDIR to a folder that is" >&2; exit 2; }
    # The kernel limits whole disks only.
    [ ! -e "$device/partition" ] || device="$device/.."
    number="$(cat "$device/dev")"
    if [ -e /sys/fs/cgroup/cgroup.controllers ]; then
      group="/sys/fs/cgroup/hearth-slow-$$"
      echo +io >/sys/fs/cgroup/cgroup.subtree_control
      mkdir "$group"
      echo "$number rbps=$bytes_per_s wbps=$bytes_per_s riops=$iops wiops=$iops" >"$group/io.max"
    else
      group="/sys/fs/cgroup/blkio/hearth-slow-$$"
      mkdir "$group"
      for direction in read write; do
        echo "$number $bytes_per_s" >"$group/blkio.throttle.${direction}_bps_device"
        echo "$number $iops" >"$group/blkio.throttle.${direction}_iops_device"
      done
    fi
    run_in_group "$@"
    ;;
  *) sed -n 's/^# \(Usage: .*\)/\1/p' "$0" >&2; exit 2 ;;
esac
