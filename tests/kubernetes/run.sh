#!/usr/bin/env bash
# Builds the images, and runs a command beside a new Kubernetes. The command `bash` gives a shell with kubectl and helm.
# Usage: run.sh FOLDER BINARIES COMMAND... FOLDER is that of install.sh. The logs stay in FOLDER/run/logs.
set -euo pipefail

fail() { echo "kubernetes: $*" >&2; exit 1; }
cgroups() { find /sys/fs/cgroup -maxdepth 2 -name k8s.io; }

[ "$(id -u)" = 0 ] || fail "the kubelet needs root"
[ -z "$(cgroups)" ] || fail "the cgroups k8s.io exist; stop the other Kubernetes on this machine, or remove them with rmdir"
TOOLS=$(realpath "$1")
BINARIES=$(realpath "$2")
shift 2
export TOOLS BINARIES WORK="$TOOLS/run" PYTHONDONTWRITEBYTECODE=1
export PATH="$TOOLS/venv/bin:$TOOLS/conda/bin:$TOOLS/debian/usr/bin:$PATH"
cd "$(dirname "$0")"

# Processes, mounts and the network end with their namespaces, but cgroups do not.
clean_up() {
  for child in $(jobs -pr); do kill -KILL "$child"; done
  for _ in {1..60}; do
    for cgroup in $(cgroups); do find "$cgroup" -depth -type d -delete 2>/dev/null || true; done
    [ -n "$(cgroups)" ] || { rm -rf "$WORK"/{images,volumes}; return; }
    sleep 1
  done
  fail "the cgroups k8s.io are still in use; remove them with rmdir"
}
trap clean_up EXIT

rm -rf "$WORK"
mkdir -p "$WORK"/{images,logs,volumes}
PYTHONPATH=../../deploy/dist python cluster/images.py "$BINARIES" "$WORK/images"
# As a job, so that a signal to this script ends the cluster at once.
unshare --net --mount --pid --uts --fork --mount-proc --kill-child cluster/start.sh "$@" <&0 &
wait $!
