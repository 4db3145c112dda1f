#!/usr/bin/env bash
# Checks every path between a node and all GPUs of this host for the right bytes, and measures it. Writes report.txt,
# host.json, and gpuN.json for each GPU.
#   run.sh [PEER]     PEER is the IP address of a second host, on which `run.sh serve PEER` runs.
#   run.sh serve IP   Runs an empty node on this host's address IP and all its RDMA devices, without authentication.
# HEARTH_TEST_RDMA=IP:PORT, the address of the NIC nearest to the first GPU, adds a comparison with bare RDMA writes.
cd "$(dirname "$0")" || exit
has_rdma() { grep -qs ACTIVE /sys/class/infiniband/*/ports/*/state; }

if [ "${1:-}" = serve ]; then
  address="${2:?name the IP address of this host}"
  folder="$(mktemp -d)"
  trap 'rm -rf "$folder"' EXIT
  ./hearthd --data-dir "$folder" --listen "$address:7410" --data-listen "$address:7411" --http-listen 127.0.0.1:7412 \
    --host-capacity 4GiB --nvme-capacity 0 --socket-dir off --insecure
  exit
fi

export CUDA_DEVICE_ORDER=PCI_BUS_ID PYTHONPATH="$PWD/site"
export HEARTHD="$PWD/hearthd" HEARTH_CUDA="${HEARTH_CUDA:-libcuda.so.1}"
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
gpu_count="$(python3 -c 'import os; from hearth_testkit import cuda; print(cuda.Driver(os.environ["HEARTH_CUDA"]).count_gpus())')" || exit

step "kernel, streams and local paths" ./gpu-tests --ignored --test-threads 1 device::
step "Python client" python3 -m pytest -q -rs -p no:cacheprovider tests/test_gpu.py
for ((gpu = 0; gpu < gpu_count; gpu++)); do
  rdma=()
  if [ "$gpu" = 0 ] && [ -n "${HEARTH_TEST_RDMA:-}" ]; then rdma=(--rdma-address "$HEARTH_TEST_RDMA"); fi
  step "GPU $gpu: bytes and rates" ./hearth-bench fabric --part gpu --gpu "$gpu" "${rdma[@]}" --json "gpu$gpu.json"
  step "GPU $gpu: no path is missing" [ -z "$(grep -o 'absent: [^"]*' "gpu$gpu.json" | grep -v 'no --rdma-address')" ]
done
step "loads by all GPUs at once" python3 check_host.py --gpus "$gpu_count" ${1:+--peer "$1:7410"}

python3 -c 'import torch' 2>/dev/null || results+=("skipped: the self-test of workers and busy GPUs, which need PyTorch")
has_rdma || results+=("skipped: RDMA, because no device has an active port")
[ -n "${1:-}" ] || results+=("skipped: the fabric and the choice of NICs, which need a second host")
printf '%s\n' "" "${results[@]}"
[[ "${results[*]}" != *FAILED* ]]
