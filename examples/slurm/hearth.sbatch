#!/usr/bin/env bash
# Runs a Hearth cluster on the hosts of a Slurm job, runs COMMAND on the first host, and then deletes the cluster.
# Usage: sbatch --nodes N hearth.sbatch COMMAND...
# HEARTH_* variables of the submitting shell configure the nodes. See docs/operations/deploy.md.
#SBATCH --ntasks-per-node=1
#SBATCH --propagate=NONE
set -euo pipefail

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

on_each_host hearth doctor --only host
# The shell outlives SIGTERM, which stops the node, and then deletes the folders.
# shellcheck disable=SC2016
on_each_host --whole sh -c 'trap : TERM; hearthd; rm -rf "$HEARTH_DATA_DIR" "$HEARTH_SOCKET_DIR"' &
trap 'scancel --signal=TERM "$SLURM_JOB_ID"; wait' EXIT

deadline=$((SECONDS + 300))
until [[ $(hearth nodes -o json 2>/dev/null | grep -c '"state": "up"') == "$SLURM_JOB_NUM_NODES" ]]; do
  ((SECONDS < deadline)) || { echo "not all nodes have joined; their messages are above" >&2; exit 1; }
  sleep 1
done

"$@"
