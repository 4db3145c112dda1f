#!/usr/bin/env bash
# Boots the emulated machine, runs a command in it as root, and exits with the command's status.
# Usage: boot.sh FOLDER [--numa] [--nvme SIZE/SECTOR_BYTES]... -- COMMAND...
#
# setup.sh has created FOLDER. The emulated machine has the files of this host under the same paths, and its writes are
# lost. Do not change files here while it runs. LAB_TIMEOUT_S is the timeout of the command (1500). The exit status is 99
# if the machine itself crashed twice. With --numa, each of the two processors is a NUMA node with half of the memory, and
# the last NVMe controller is attached to node 1.
set -euo pipefail

folder="$1"
shift
nvme=()
numa=
while [ "${1:-}" != -- ]; do
  case "${1:-}" in
    --numa) numa=yes; shift ;;
    --nvme) nvme+=("$2"); shift 2 ;;
    *) sed -n 's/^# \(Usage: .*\)/\1/p' "$0" >&2; exit 2 ;;
  esac
done
shift

memory_mib="${LAB_MEMORY_MIB:-1536}"
timeout_s="${LAB_TIMEOUT_S:-1500}"
shared="$(mktemp -d)"
trap 'rm -rf "$shared"' EXIT
cat >"$shared/command" <<END
export PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin HOME=/root
mkdir -p /lib/modules/\$(uname -r)
mount --bind $(printf %q "$folder")/modules/\$(uname -r) /lib/modules/\$(uname -r)
ip link set lo up
cd $(printf %q "$PWD")
timeout --kill-after 10 $timeout_s$(printf ' %q' "$@") </dev/null
echo \$? >/mnt/lab/status
sync
exec /run/busybox poweroff -f
END

# Emulation without KVM: nested virtualisation can be slower where it is available.
machine=(
  -accel "tcg,thread=multi,tb-size=256" -machine q35 -cpu max -smp "2${numa:+,sockets=2}" -m "$memory_mib"
  -nodefaults -display none -no-reboot -serial stdio
  -kernel "$folder/vmlinux" -initrd "$folder/initrd.cpio"
  -append "console=ttyS0 quiet loglevel=4 panic=-1 mitigations=off random.trust_cpu=on nokaslr tsc=reliable no_timer_check"
  -device virtio-rng-pci
  -fsdev "local,id=host,path=/,readonly=on,security_model=none,multidevs=remap"
  -device "virtio-9p-pci,fsdev=host,mount_tag=host"
  -fsdev "local,id=shared,path=$shared,security_model=none,multidevs=remap"
  -device "virtio-9p-pci,fsdev=shared,mount_tag=shared"
)
if [ -n "$numa" ]; then
  for node in 0 1; do
    machine+=(
      -object "memory-backend-ram,id=memory$node,size=$((memory_mib / 2))M"
      -numa "node,nodeid=$node,cpus=$node,memdev=memory$node"
    )
  done
  machine+=(-device "pxb-pcie,id=root1,bus=pcie.0,bus_nr=128,numa_node=1" -device "pcie-root-port,id=port1,bus=root1")
fi
for number in "${!nvme[@]}"; do
  image="$shared/nvme$number"
  truncate -s "${nvme[number]%/*}" "$image"
  sector="${nvme[number]#*/}"
  bus=pcie.0
  [ -z "$numa" ] || [ $((number + 1)) -lt ${#nvme[@]} ] || bus=port1
  machine+=(
    -drive "if=none,id=drive$number,file=$image,format=raw,cache=none,aio=threads,discard=unmap"
    -device "nvme,bus=$bus,serial=lab$number,drive=drive$number,logical_block_size=$sector,physical_block_size=$sector"
  )
done

for _ in first second; do
  timeout $((timeout_s + 60)) qemu-system-x86_64 "${machine[@]}" </dev/null || true
  [ ! -s "$shared/status" ] || exit "$(cat "$shared/status")"
  echo "lab: the emulated machine crashed"
done
exit 99
