#!/usr/bin/env bash
# Runs a command that may start programs for ARCH. If this host has another architecture, qemu-user runs them, with the
# libraries and the Python of a small Debian in FOLDER.
# Usage: emulate.sh ARCH FOLDER COMMAND..., after `scripts/setup.sh emulator`.
set -euo pipefail

architecture="$1"
export QEMU_LD_PREFIX="$2/debian-$architecture"
shift 2
if [ "$architecture" = "$(uname -m)" ]; then
  exec env -u QEMU_LD_PREFIX "$@"
fi

if [ ! -d "$QEMU_LD_PREFIX" ]; then
  declare -A debian_architectures=([x86_64]=amd64 [aarch64]=arm64)
  shopt -s nullglob
  rm -rf "$QEMU_LD_PREFIX.partial"
  mmdebstrap --quiet --variant=extract --architectures="${debian_architectures[$architecture]}" --include=python3-venv \
    "" "$QEMU_LD_PREFIX.partial" /etc/apt/sources.lis[t] /etc/apt/sources.list.d/debian.source[s]
  mv "$QEMU_LD_PREFIX.partial" "$QEMU_LD_PREFIX"
fi

# With systemd, the package of the emulator has registered it with the kernel. In a container, root can do that.
if [ -e "/proc/sys/fs/binfmt_misc/qemu-$architecture" ]; then
  exec "$@"
fi
register='mount -t binfmt_misc none /proc/sys/fs/binfmt_misc && cd /proc/sys/fs/binfmt_misc &&
  { [ -e "$0" ] || cat "/usr/lib/binfmt.d/$0.conf" >register; } && cd "$OLDPWD" && exec "$@"'
exec unshare --mount sh -c "$register" "qemu-$architecture" "$@"
