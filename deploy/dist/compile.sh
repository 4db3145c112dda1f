#!/usr/bin/env bash
# Compiles the programs and the Python module for glibc 2.28 (manylinux_2_28), whatever the C library of this host is,
# and prints their folder. Zig is the C compiler and the linker: it has the symbols of every glibc, and links C++ statically.
# Usage: compile.sh ARCH, with x86_64 or aarch64. The programs of requirements.txt must be on the PATH.
set -euo pipefail
cd "$(dirname "$0")/../.."

target="$1-unknown-linux-gnu"
compiler="${CARGO_TARGET_DIR:?}/zig-c++-$1"
mkdir -p "$CARGO_TARGET_DIR"
cat >"$compiler" <<END
#!/bin/sh
[ "\$1" != --version ] || exec echo "zig \$(python3 -m ziglang version) for $target.2.28"
exec python3 -m ziglang c++ -target $1-linux-gnu.2.28 -g0 "\$@"
END
chmod +x "$compiler"
ROCKSDB_LIB_DIR="$(CXX="$compiler" scripts/rocksdb.sh --print)"
export ROCKSDB_LIB_DIR ROCKSDB_STATIC=1

# Selects packages, because the rest of the workspace enables planted bugs and the simulations.
cargo zigbuild --locked -j"${JOBS:-2}" --profile dist --target "$target.2.28" \
  -p hearth-server -p hearth-cli -p hearth-bench -p hearth-gateway -p hearth-python >&2
echo "$CARGO_TARGET_DIR/$target/dist"
