#!/usr/bin/env bash
# Runs a Hearth cluster on the hosts of a Slurm job, runs COMMAND on the first host, and then deletes the cluster.
# Usage: sbatch --nodes N hearth.sbatch COMMAND...
# HEARTH_* variables of the submitting shell configure the nodes. See docs/operations/deploy.md.
#SBATCH --ntasks-per-node=1
#SBATCH --propagate=NONE
set -euo pipefail

if [[ -n ${HEARTH_NVME_SLAB-} ]]; then
  echo "the blocks in HEARTH_NVME_SLAB would outlive the job; unset it, and set LOCAL_DISK and HEARTH_NVME_CAPACITY" >&2
  exit 1
fi

port=${FIRST_PORT:-7400}
seeds=$(scontrol show hostnames | sed -n "1,3s/\$/:$port/p")
HEARTH_JOIN=$(paste -sd, <<<"$seeds")
HEARTH_EXPECT=$(wc -l <<<"$seeds")
export HEARTH_JOIN HEARTH_EXPECT
export HEARTH_LISTEN=0.0.0.0:$port HEARTH_DATA_LISTEN=0.0.0.0:$((port + 1)) HEARTH_HTTP_LISTEN=0.0.0.0:$((port + 2))
export HEARTH_DATA_DIR=${LOCAL_DISK:-/tmp}/hearth-$SLURM_JOB_ID HEARTH_SOCKET_DIR=/tmp/hearth-sockets-$SLURM_JOB_ID
# The blocks are deleted at the end, so writing them to disk would only delay it.
export HEARTH_SHUTDOWN_TIMEOUT_S=2
# Clients use the node of their own host.
export HEARTH_ADDR=127.0.0.1:$port

on_each_host() { srun --overlap --label --ntasks="$SLURM_JOB_NUM_NODES" --ntasks-per-node=1 --gres=none "$@"; }

run_node() {
  # mkdir fails if another user has prepared a folder with such a name.
  rm -rf "$HEARTH_DATA_DIR" "$HEARTH_SOCKET_DIR"
  mkdir -p "$(dirname "$HEARTH_DATA_DIR")"
  mkdir -m 700 "$HEARTH_DATA_DIR" "$HEARTH_SOCKET_DIR"

  # The blocks reveal prompts. They are in a deleted file, which the kernel frees even if Slurm kills the node.
  local slab=$HEARTH_DATA_DIR/slab capacity=${HEARTH_NVME_CAPACITY:-8GiB}
  if [[ $capacity != 0 ]]; then
    exec 3<>"$slab"
    rm "$slab"
    ln -s /proc/self/fd/3 "$slab"
    export HEARTH_NVME_SLAB=$slab:$capacity
    unset HEARTH_NVME_CAPACITY
  fi

  # The shell outlives SIGTERM, which stops the node, and then deletes the folders.
  trap : TERM
  trap 'rm -rf "$HEARTH_DATA_DIR" "$HEARTH_SOCKET_DIR"' EXIT
  hearthd
}

on_each_host hearth doctor --only host
on_each_host --whole bash -euc "$(declare -f run_node); run_node" &
nodes=$!
trap 'scancel --signal=TERM "$SLURM_JOB_ID"; wait' EXIT

deadline=$((SECONDS + 300))
until [[ $(hearth nodes -o json 2>/dev/null | grep -c '"state": "up"') == "$SLURM_JOB_NUM_NODES" ]]; do
  if ((SECONDS >= deadline)) || ! kill -0 "$nodes" 2>/dev/null; then
    echo "not all nodes have joined; their messages are above" >&2
    exit 1
  fi
  sleep 1
done

"$@"
