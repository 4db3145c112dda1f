#!/usr/bin/env bash
# Runs cargo with the profile of a release, for glibc 2.28 (manylinux_2_28), whatever the C library of this host is.
# Zig is the C compiler and the linker: it has the symbols of every glibc and architecture, and links C++ statically.
# Usage: cargo.sh ARCH build|test [ARGUMENTS], with x86_64 or aarch64. The programs of requirements.txt must be on the PATH.
set -euo pipefail
cd "$(dirname "$0")/../.."

architecture="$1"
command="$2"
shift 2
case "$architecture" in
  x86_64 | aarch64) ;;
  *) echo "dist: unknown architecture $architecture; use ARCH=x86_64 or ARCH=aarch64" >&2; exit 2 ;;
esac
target="$architecture-unknown-linux-gnu"
[ -d "$(rustc --print sysroot)/lib/rustlib/$target" ] || rustup target add "$target" >&2

exec cargo-zigbuild "$command" --locked -j"${JOBS:-2}" --profile dist --target "$target.2.28" "$@"
