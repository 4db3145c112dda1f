#!/usr/bin/env bash
# Checks every path between a node and all GPUs of this host for the right bytes, and measures it. Writes report.txt,
# and the same results as JSON.
#   run.sh [PEER] [DIR...]
#                     PEER is the IP address of a second host, on which `run.sh serve PEER` runs. Each DIR is the absolute
#                     path of a directory on a drive for the cache, in which 4 GiB are written and deleted.
#   run.sh serve IP   Runs an empty node on this host's address IP and all its RDMA devices, without authentication.
# HEARTH_TEST_RDMA=IP:PORT, the address of the NIC nearest to the first GPU, adds a comparison with bare RDMA writes.
# HEARTH_TEST_LINK_DOWN and HEARTH_TEST_LINK_UP, commands that disable and enable a NIC, add a node that starts without it.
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

peer=
drives=()
for argument in "$@"; do
  if [[ "$argument" = /* && -d "$argument" ]]; then
    drives+=("$argument")
  elif [ "$argument" = --help ]; then
    sed -n '2,/^[^#]/s/^# //p' run.sh
    exit
  elif [[ "$argument" =~ ^[0-9]+(\.[0-9]+){3}$|^\[[0-9a-f:]+\]$ && -z "$peer" ]]; then
    peer="$argument"
  else
    echo "run.sh: $argument is neither the absolute path of a directory nor the IP address of the only peer" >&2
    exit 2
  fi
done
link=()
if [ -n "${HEARTH_TEST_LINK_DOWN:-}${HEARTH_TEST_LINK_UP:-}" ]; then
  link=(--link "${HEARTH_TEST_LINK_DOWN:?name the command that disables the NIC}")
  link+=("${HEARTH_TEST_LINK_UP:?name the command that enables the NIC again}")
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
step "loads by all GPUs at once" python3 check_host.py --gpus "$gpu_count" ${peer:+--peer "$peer:7410"}
step "a node with TLS on all NICs and drives" python3 check_node.py "${link[@]}" "${drives[@]/#/--drive=}"
step "rates without a GPU" ./hearth-bench fabric --json fabric.json
for number in "${!drives[@]}"; do
  step "rates of ${drives[number]}" ./hearth-bench store --dir "${drives[number]}" --block-bytes 1MiB --block-bytes 10MiB \
    --depth 8 --rounds 3 --json "drive$number.json"
done

python3 -c 'import torch' 2>/dev/null || results+=("skipped: the self-test of workers and busy GPUs, which need PyTorch")
has_rdma || results+=("skipped: RDMA, because no device has an active port")
[ -n "$peer" ] || results+=("skipped: the fabric and the choice of NICs, which need a second host")
[ ${#link[@]} -gt 0 ] || results+=("skipped: a late NIC, which needs HEARTH_TEST_LINK_DOWN and HEARTH_TEST_LINK_UP")
[ ${#drives[@]} -gt 0 ] || results+=("skipped: the drives, because no directory was named")
[ ${#drives[@]} = 0 ] || command -v fio >/dev/null || results+=("skipped: the limits of the drives, which need fio")
printf '%s\n' "" "${results[@]}"
[[ "${results[*]}" != *FAILED* ]]
