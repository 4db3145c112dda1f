#!/usr/bin/env bash
# Installs the packages that the build needs with the system's package manager. Exits at once if all are installed.
# Usage: setup.sh [lint] [python] [python-dev] [vllm] [mooncake] [faults] [dist] [emulator] [deploy] [guides]
#   lint        also rustfmt and clippy
#   python      also packages for Python environments
#   python-dev  also packages for compiling Python modules
#   vllm        also packages for vLLM on the CPU
#   mooncake    also the libraries that Mooncake's wheel needs
#   faults      also programs for the hosts, disks and file server of the benchmark of faults, and etcd
#   dist        also programs that build the image
#   emulator    also programs that run those of another architecture
#   deploy      also programs that test the packages, the alerts and the console
#   guides      also programs that the commands of the guides use
# WITH_PEERS=1 also installs fio, with which hearth-bench compares Hearth.
set -euo pipefail

log() { printf 'setup: %s\n' "$*"; }
fail() { printf 'setup: %s\n' "$*" >&2; exit 1; }

root=()
[ "$(id -u)" = 0 ] || root=(sudo)

# Whether this user can install packages without typing a password.
is_privileged() { [ "$(id -u)" = 0 ] || sudo --non-interactive true 2>/dev/null; }

# Ends the script unless this user can install packages. The arguments are the command that an administrator has to run.
require_root() {
  is_privileged && return 0
  [ -t 0 ] && command -v sudo >/dev/null && sudo --validate && return 0
  fail "cannot install packages as $(id -un). Run this as root, and then repeat your command: $*"
}

# Whether the C interface of clang is installed, which generates the bindings to RocksDB. libclang-cpp.so is another
# library.
have_libclang() {
  local library
  for library in {/usr/lib/llvm-*/lib,/usr/lib/*,/usr/lib64,/usr/lib}/libclang{,-[0-9]*}.so*; do
    [ ! -e "$library" ] || return 0
  done
  return 1
}

# Whether the shared library with the file name $1 is installed.
have_library() {
  local library
  for library in /usr/lib/*/"$1" /usr/lib{,64}/"$1"; do
    [ ! -e "$library" ] || return 0
  done
  return 1
}

# Whether version $1 is at least version $2.
at_least() { [ "$(printf '%s\n%s\n' "$2" "$1" | sort -V | head -n 1)" = "$2" ]; }

# The size of the build of `make test`, and the free space that the nodes of the demo and the tests need.
BUILD_GIB=12
TEMPORARY_GIB=4
# RocksDB needs C++20.
GCC_VERSION_MIN=11

free_gib() { echo $(($(df --block-size=1M --output=avail "$1" | tail -n 1) / 1024)); }

check_disks() {
  local target="${CARGO_TARGET_DIR:-target}"
  local temporary="${TMPDIR:-/tmp}"
  local free built
  mkdir -p "$target" && [ -w "$target" ] || fail "cannot write to $target. Use another folder: export CARGO_TARGET_DIR=FOLDER"
  [ -w "$temporary" ] || fail "cannot write to $temporary. Use another folder: export TMPDIR=FOLDER"
  free="$(free_gib "$target")"
  if [ "$free" -lt "$BUILD_GIB" ]; then
    built="$(du --summarize --block-size=1G "$target/debug" 2>/dev/null | cut -f 1 || true)"
    if [ $((free + ${built:-0})) -lt "$BUILD_GIB" ] || [ "$free" -lt 1 ]; then
      fail "the build needs $BUILD_GIB GiB, and $target has $free GiB free. Use another disk: export CARGO_TARGET_DIR=FOLDER"
    fi
  fi
  free="$(free_gib "$temporary")"
  if [ "$free" -lt "$TEMPORARY_GIB" ]; then
    fail "the nodes need $TEMPORARY_GIB GiB, and $temporary has $free GiB free. Use another disk: export TMPDIR=FOLDER"
  fi
}

# The disks and Rust are checked first, so that a machine that cannot build Hearth fails within seconds.
check_disks

manifest="$(dirname "$0")/../Cargo.toml"
rust_version_min="$(sed -n 's/^rust-version *= *"\(.*\)"/\1/p' "$manifest")"
[ -n "$rust_version_min" ] || fail "no rust-version in $manifest"

# New systems have no package lists yet.
apt_has_rustup() {
  command -v apt-get >/dev/null && is_privileged || return 1
  apt-cache show rustup >/dev/null 2>&1 && return 0
  log "updating the package lists"
  "${root[@]}" apt-get update -qq
  apt-cache show rustup >/dev/null 2>&1
}

# The cargo command of Debian's rustup works only after a toolchain is installed.
if ! cargo --version >/dev/null 2>&1; then
  if ! command -v rustup >/dev/null; then
    apt_has_rustup || fail "no Rust toolchain: install Rust $rust_version_min or newer from https://rustup.rs, then run this again"
    log "installing the Rust toolchain with apt-get (rustup)"
    "${root[@]}" env DEBIAN_FRONTEND=noninteractive apt-get install -y -qq rustup >/dev/null
  fi
  rustup default stable
fi
rust_version="$(cargo --version | cut -d ' ' -f 2)" || fail "cargo does not run; with rustup, run: rustup default stable"
if ! at_least "${rust_version%%-*}" "$rust_version_min"; then
  if command -v rustup >/dev/null; then
    fail "cargo is $rust_version and Hearth needs Rust $rust_version_min: run 'rustup update stable && rustup default stable'"
  fi
  fail "cargo is $rust_version and Hearth needs Rust $rust_version_min: install it from https://rustup.rs and put ~/.cargo/bin first in PATH"
fi

# Adds the component $2 to the toolchain, unless cargo has its command $1.
add_component() {
  cargo "$1" --version >/dev/null 2>&1 && return 0
  command -v rustup >/dev/null || fail "$2 is missing: install it for your cargo, which rustup does not manage"
  rustup component add "$2"
}

required=()
# Packages for single tests and peers. Without one, a test prints what it skips, and a benchmark reports the peer as missing.
optional=()
command -v g++ >/dev/null || required+=(g++)
command -v make >/dev/null || required+=(make)
command -v cmake >/dev/null || required+=(cmake)
have_libclang || required+=(libclang-dev)
command -v python3 >/dev/null || required+=(python3)
if [ -n "${WITH_PEERS:-}" ]; then
  command -v fio >/dev/null || required+=(fio)
fi
python="${PYTHON:-python3}"
headers='import os, sysconfig; os.stat(sysconfig.get_path("include") + "/Python.h")'
for part in "$@"; do
  case "$part" in
    lint)
      add_component fmt rustfmt
      add_component clippy clippy
      ;;
    python) "$python" -c 'import ensurepip, venv' 2>/dev/null || required+=(python3-venv) ;;
    python-dev) "$python" -c "$headers" 2>/dev/null || required+=(python3-dev) ;;
    vllm) have_library libnuma.so.1 || required+=(libnuma1) ;;
    mooncake)
      have_library libcurl.so.4 || optional+=(libcurl4)
      have_library libibverbs.so.1 || optional+=(libibverbs1)
      have_library libnuma.so.1 || required+=(libnuma1)
      ;;
    faults)
      command -v tc >/dev/null || required+=(iproute2)
      command -v mkfs.ext4 >/dev/null || required+=(e2fsprogs)
      command -v mkfs.xfs >/dev/null || optional+=(xfsprogs)
      command -v openssl >/dev/null || required+=(openssl)
      command -v socat >/dev/null || optional+=(socat)
      command -v sshfs >/dev/null || optional+=(sshfs)
      [ -x /usr/lib/openssh/sftp-server ] || optional+=(openssh-sftp-server)
      command -v etcd >/dev/null || optional+=(etcd-server)
      ;;
    dist)
      command -v umoci >/dev/null || required+=(umoci)
      # The image consists of Debian packages, and new systems have no package lists.
      if ! apt-cache show busybox >/dev/null 2>&1; then
        require_root "apt-get update"
        "${root[@]}" apt-get update -qq
      fi
      ;;
    emulator)
      command -v qemu-aarch64-static >/dev/null || required+=(qemu-user-static)
      command -v mmdebstrap >/dev/null || required+=(mmdebstrap)
      ;;
    deploy)
      command -v curl >/dev/null || required+=(curl)
      command -v openssl >/dev/null || required+=(openssl)
      command -v fusermount >/dev/null || required+=(fuse3)
      command -v promtool >/dev/null || required+=(prometheus)
      command -v chromium >/dev/null || required+=(chromium)
      command -v systemd-analyze >/dev/null || required+=(systemd)
      ;;
    guides)
      command -v curl >/dev/null || required+=(curl)
      command -v jq >/dev/null || required+=(jq)
      ;;
    *) fail "unknown argument $part; use lint, python, python-dev, vllm, mooncake, faults, dist, emulator, deploy or guides" ;;
  esac
done

# For the tests of clock jumps and, as root, of network partitions and slow syncs.
have_library faketime/libfaketime.so.1 || have_library libfaketime.so.1 || optional+=(faketime)
if [ "$(id -u)" = 0 ]; then
  command -v ip >/dev/null || optional+=(iproute2)
  command -v nft >/dev/null || optional+=(nftables)
  command -v strace >/dev/null || optional+=(strace)
fi

if [ ${#required[@]} -gt 0 ]; then
  log "missing: ${required[*]}"
  if command -v apt-get >/dev/null; then
    require_root "apt-get update && apt-get install ${required[*]}"
    log "installing with apt-get"
    "${root[@]}" apt-get update -qq
    "${root[@]}" env DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends "${required[@]}" >/dev/null
  elif command -v dnf >/dev/null; then
    log "installing with dnf"
    packages=(gcc-c++ make cmake clang-devel python3)
    # Python packages for dnf include the module venv.
    [[ " ${required[*]}" != *" python3-"* ]] || packages+=(python3-devel)
    [[ " ${required[*]}" != *" libnuma1"* ]] || packages+=(numactl-libs)
    require_root "dnf install ${packages[*]}"
    "${root[@]}" dnf install -y -q "${packages[@]}"
  else
    fail "neither apt-get nor dnf is available: install ${required[*]}, then run this again"
  fi
fi

if [ ${#optional[@]} -gt 0 ] && ! is_privileged; then
  log "some tests or peers are skipped until root installs: ${optional[*]}"
elif [ ${#optional[@]} -gt 0 ]; then
  log "missing for some tests or peers: ${optional[*]}"
  if command -v apt-get >/dev/null; then
    install=(env DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends)
    apt-cache show "${optional[@]}" >/dev/null 2>&1 || "${root[@]}" apt-get update -qq || true
  else
    install=(dnf install -y -q)
    optional=("${optional[@]/#faketime/libfaketime}")
    optional=("${optional[@]/#iproute2/iproute}")
    optional=("${optional[@]/#libibverbs1/libibverbs}")
  fi
  for package in "${optional[@]}"; do
    "${root[@]}" "${install[@]}" "$package" >/dev/null 2>&1 || log "cannot install $package: the tests and benchmarks that need it say so"
  done
fi

read -r -a compiler <<<"${CXX:-c++}"
compiler_version="$("${compiler[@]}" -dumpversion 2>/dev/null || true)"
if ! at_least "${compiler_version:-0}" "$GCC_VERSION_MIN"; then
  fail "${compiler[*]} is ${compiler_version:-missing} and RocksDB needs version $GCC_VERSION_MIN." \
    "Run: sudo apt-get install g++-$GCC_VERSION_MIN && export CXX=g++-$GCC_VERSION_MIN"
fi
log "ready: $(cargo --version), target directory ${CARGO_TARGET_DIR:-target}"
