#!/usr/bin/env bash
# Packs the tests and benchmarks for a GPU into one archive of at most 50 MiB, for a machine without network, Rust or
# vLLM. It needs Linux with glibc 2.28 or newer, a CUDA driver, and Python 3.11 or newer with numpy.
# Usage: gpu_bundle.sh ARCHIVE, with the tools of deploy/dist on the PATH. docs/operations/gpu.md describes its use.
set -euo pipefail
archive="$(realpath -m "$1")"
cd "$(dirname "$0")/.."

bytes_max=$((50 << 20))
folder="$(mktemp -d)"
trap 'rm -rf "$folder"' EXIT

binaries="$(deploy/dist/compile.sh "$(uname -m)")"
# Cargo names test binaries after a hash of their configuration.
tests="$(cargo-zigbuild test --locked -j"${JOBS:-2}" --profile dist --target "$(uname -m)-unknown-linux-gnu.2.28" \
  -p hearth-fabric --test gpu --no-run --message-format=json | sed -n 's/.*"name":"gpu".*"executable":"\([^"]*\)".*/\1/p')"
mkdir -p "$folder/bundle/tests"
cp "$binaries"/{hearthd,hearth-bench} "$folder/bundle"
cp "$tests" "$folder/bundle/gpu-tests"
cp client/python/tests/*.py "$folder/bundle/tests"
python3 -m pip --disable-pip-version-check --quiet install --no-compile --target "$folder/bundle/site" \
  "$(grep '^pytest==' client/python/tests/requirements.txt)"
cp -r client/python/python/hearth "$folder/bundle/site"
cp "$binaries/lib_hearth.so" "$folder/bundle/site/hearth/_hearth.abi3.so"
cat >"$folder/bundle/run.sh" <<'RUN'
#!/usr/bin/env bash
# Checks every path between a node and one GPU for the right bytes, and measures it. Writes report.txt and gpu.json.
# Usage: run.sh [GPU [ADDRESS]]. ADDRESS is the IP address of the RDMA device nearest to that GPU; without it, RDMA is left out.
cd "$(dirname "$0")" || exit
export CUDA_DEVICE_ORDER=PCI_BUS_ID CUDA_VISIBLE_DEVICES="${1:-${CUDA_VISIBLE_DEVICES:-0}}" PYTHONPATH="$PWD/site"
export HEARTHD="$PWD/hearthd" HEARTH_CUDA="${HEARTH_CUDA:-libcuda.so.1}" HEARTH_TEST_RDMA="${2:+$2:7413}"
exec > >(tee report.txt) 2>&1
results=()
step() { # NAME COMMAND...
  echo "== $1"
  if "${@:2}"; then results+=("passed: $1"); else results+=("FAILED: $1"); fi
}
uname -sr
echo "locked memory: $(ulimit -l)"
nvidia-smi --query-gpu=index,name,driver_version,pci.bus_id --format=csv
nvidia-smi topo -m
rdma link
step "kernel, streams and local paths" ./gpu-tests --ignored --test-threads 1 device::
step "Python client" python3 -m pytest -q -rs -p no:cacheprovider tests/test_gpu.py
python3 -c 'import torch' 2>/dev/null || results+=("skipped: the self-test of workers, which needs PyTorch")
step "bytes and rates of all paths" ./hearth-bench fabric --part gpu ${2:+--rdma-address "$HEARTH_TEST_RDMA"} --json gpu.json
[ -n "${2:-}" ] || results+=("skipped: RDMA, which needs an address")
step "no path is missing" [ -z "$(grep -o 'absent: [^"]*' gpu.json | grep -v 'no --rdma-address')" ]
printf '%s\n' "" "${results[@]}"
[[ "${results[*]}" != *FAILED* ]]
RUN
chmod +x "$folder/bundle/run.sh"
tar -C "$folder" -cJf "$archive" bundle
size="$(stat -c %s "$archive")"
[ "$size" -le "$bytes_max" ] || { echo "gpu: the archive has $size bytes, more than $bytes_max" >&2; exit 1; }
echo "gpu: $archive has $((size >> 20)) MiB"
