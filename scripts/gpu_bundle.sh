#!/usr/bin/env bash
# Packs the tests and benchmarks for a GPU into one archive of at most 50 MiB, for a machine without network, Rust or
# vLLM. It needs Linux with glibc 2.28 or newer, a CUDA driver, and Python 3.11 or newer with numpy.
# Usage: gpu_bundle.sh ARCH ARCHIVE, with the tools of deploy/dist on the PATH. docs/operations/gpu.md describes its use.
set -euo pipefail
architecture="$1"
archive="$(realpath -m "$2")"
cd "$(dirname "$0")/.."

bytes_max=$((50 << 20))
folder="$(mktemp -d)"
trap 'rm -rf "$folder"' EXIT

binaries="$(deploy/dist/compile.sh "$architecture")"
# Cargo names test binaries after a hash of their configuration.
tests="$(deploy/dist/cargo.sh "$architecture" test -p hearth-fabric --test gpu --no-run --message-format=json |
  sed -n 's/.*"name":"gpu".*"executable":"\([^"]*\)".*/\1/p')"
mkdir -p "$folder/bundle/tests"
cp "$binaries"/{hearthd,hearth,hearth-bench} "$folder/bundle"
cp "$tests" "$folder/bundle/gpu-tests"
cp python/tests/{conftest,test_gpu}.py "$folder/bundle/tests"
python3 -m pip --disable-pip-version-check --quiet install --no-compile --target "$folder/bundle/site" \
  "$(grep '^pytest==' python/tests/requirements.txt)"
cp -r python/hearth testkit/python/hearth_testkit "$folder/bundle/site"
cp "$binaries/lib_hearth.so" "$folder/bundle/site/hearth/_hearth.abi3.so"
cp scripts/gpu_bundle/{run.sh,*.py} "$folder/bundle"
tar -C "$folder" -cJf "$archive" bundle
size="$(stat -c %s "$archive")"
[ "$size" -le "$bytes_max" ] || { echo "gpu: the archive has $size bytes, more than $bytes_max" >&2; exit 1; }
echo "gpu: $archive has $((size >> 20)) MiB"
