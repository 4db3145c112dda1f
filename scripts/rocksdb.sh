#!/usr/bin/env bash
# Compiles RocksDB from the sources of the locked crate librocksdb-sys, and configures cargo to link the result.
#
# The crate compiles 343 files one by one, and each parses the same headers again. Here about 60 files form one
# translation unit, which takes a quarter of the CPU time. The library is kept outside the target directory and is
# compiled again only for another version, compiler or flag. Without it, cargo compiles RocksDB itself.
# Usage: rocksdb.sh [--release]. JOBS compilers run at a time (default 2), with up to 1.5 GB of memory each.
# The library for the demo and the tests has little optimisation. With --release, the library has full optimisation,
# cargo is not configured, and the output is the folder of the library.
set -euo pipefail
cd "$(dirname "$0")/.."

is_release="${1:+yes}"
if [ -n "$is_release" ]; then
  # The level of RocksDB's own Makefile.
  OPTIMISATION=(-O2)
else
  # Generating code at this level takes less than half of the time. GCC then cannot inline what xxHash marks as always_inline.
  OPTIMISATION=(-Og -DXXH_NO_INLINE_HINTS=1)
fi

FILES_PER_UNIT=58
# The definitions are those of the crate's build.rs on Linux.
FLAGS=(-std=c++20 "${OPTIMISATION[@]}" -fPIC -ffunction-sections -fdata-sections -w -include cstdint -DNDEBUG
  -DHAVE_ALIGNED_NEW -DHAVE_UINT128_EXTENSION -DOS_LINUX -DROCKSDB_PLATFORM_POSIX -DROCKSDB_LIB_IO_POSIX
  -DROCKSDB_SCHED_GETCPU_PRESENT -DROCKSDB_AUXV_GETAUXVAL_PRESENT -DROCKSDB_FALLOCATE_PRESENT
  -DROCKSDB_RANGESYNC_PRESENT)

config=.cargo/config.toml
marker="# Written by scripts/rocksdb.sh."

log() { printf 'rocksdb: %s\n' "$*" >&2; }
# Cargo then compiles RocksDB itself.
skip() {
  [ -z "$is_release" ] || { log "$*"; exit 1; }
  log "$*: cargo compiles RocksDB itself, which takes longer"
  rm -f "$config"
  exit 0
}

if [ -z "$is_release" ] && [ -e "$config" ] && ! grep -qF "$marker" "$config"; then
  log "$config was not written by this script and is left unchanged: cargo compiles RocksDB itself"
  exit 0
fi
[ "$(uname -s)" = Linux ] || skip "not on Linux"

version="$(sed -n '/^name = "librocksdb-sys"$/{n;s/^version = "\(.*\)"$/\1/p}' Cargo.lock)"
compiler="${CXX:-g++}"
key="$(echo "$version $FILES_PER_UNIT ${FLAGS[*]} $("$compiler" --version | head -n 1) $(uname -m)" | sha256sum | cut -c 1-16)"
library="${XDG_CACHE_HOME:-$HOME/.cache}/hearth/rocksdb/$key"

# Logs each line of the input as one of $1 compiled parts.
log_progress() {
  local count=0
  while read -r; do
    count=$((count + 1))
    log "compiled $count of $1 parts"
  done
}

compile() {
  local crate part_count
  cargo fetch --locked --target "$(uname -m)-unknown-linux-gnu"
  crate="$(find "${CARGO_HOME:-$HOME/.cargo}/registry/src" -maxdepth 2 -name "librocksdb-sys-$version" 2>/dev/null | head -n 1)"
  [ -n "$crate" ] || skip "no sources of librocksdb-sys $version in cargo's registry"
  mkdir -p "${library%/*}"
  # Not local: the trap runs at the end of the script.
  work="$(mktemp -d "$library.XXXXXX")"
  trap 'rm -rf "$work"' EXIT

  # The crate contains its own build_version.cc.
  grep -v '^util/build_version.cc$' "$crate/rocksdb_lib_sources.txt" | awk -v files="$FILES_PER_UNIT" -v work="$work" \
    'NF { unit = sprintf("%s/unit%02d.cc", work, int(n / files)); n += 1; print "#include \"" $1 "\"" > unit }'
  cp "$crate/build_version.cc" "$work/"
  part_count="$(find "$work" -name '*.cc' | wc -l)"
  log "compiling RocksDB ${version#*+} in $part_count parts, which takes some minutes"
  # Each compiler that succeeds writes one line.
  find "$work" -name '*.cc' -print0 | sort -z |
    xargs -0 -P "${JOBS:-2}" -I{} sh -c '"$@" && echo' sh \
      "$compiler" "${FLAGS[@]}" -I"$crate/rocksdb/include" -I"$crate/rocksdb" -I"$crate" -c {} -o {}.o |
    log_progress "$part_count" || skip "$compiler failed"
  ar crs "$work/librocksdb.a" "$work"/*.o
  rm "$work"/*.cc "$work"/*.o
  chmod 755 "$work"
  # A concurrent run may have created the folder already.
  mv -T "$work" "$library" 2>/dev/null || [ -e "$library/librocksdb.a" ]
}

[ -e "$library/librocksdb.a" ] || compile
[ -z "$is_release" ] || { echo "$library"; exit 0; }
settings="$marker
[env]
ROCKSDB_LIB_DIR = \"$library\"
ROCKSDB_STATIC = \"1\""
[ "$(cat "$config" 2>/dev/null || true)" = "$settings" ] || { mkdir -p .cargo; printf '%s\n' "$settings" >"$config"; }
