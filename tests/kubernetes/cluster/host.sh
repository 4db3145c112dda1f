#!/usr/bin/env bash
# Runs a host of the Kubernetes of start.sh: containerd, the kubelet and kube-proxy. Its pods end with this process.
# Usage: host.sh NAME ADDRESS POD_SUBNET LABELS. The pods use IPv6 if ADDRESS does. The host's empty disk is /run/disk.
set -euo pipefail
[ $$ = 1 ] || { echo "kubernetes: this script changes mounts; start it with start.sh or hosts.py" >&2; exit 1; }

name=$1
address=$2
pod_subnet=$3
labels=$4
if [[ $address = *:* ]]; then
  dns_address=fd01::1
  any_address=::/0
else
  dns_address=10.1.0.1
  any_address=0.0.0.0/0
fi
logs=$WORK/logs/$name
start() { "$@" >>"$logs/$1.log" 2>&1 & }

hostname "$name"
for folder in /run /var/lib; do mount -t tmpfs tmpfs "$folder"; done
mkdir -p /run/host /run/disk "$logs/live"
mount --bind "$(mktemp -d "$WORK/volumes/$name.XXXX")" /run/disk
mount --bind "$logs/live" /var/log
cd /run/host

# These sysctls belong to the whole machine. With protectKernelDefaults the kubelet only reads them, here from files.
for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
  kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
  echo "${setting#*=}" >"${setting##*/}"
  mount --bind "${setting##*/}" "/proc/sys/${setting%=*}"
done

cat >containerd.toml <<END
version = 2
# This plugin writes to /opt.
disabled_plugins = ["io.containerd.internal.v1.opt"]
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "test.local/hearth:tools"
restrict_oom_score_adj = true
disable_apparmor = true
cni = {bin_dir = "$TOOLS/debian/usr/lib/cni", conf_dir = "$PWD/cni"}
END
mkdir cni
cat >cni/pods.conf <<END
{"cniVersion": "0.4.0", "name": "pods", "type": "ptp",
 "ipam": {"type": "host-local", "subnet": "$pod_subnet", "routes": [{"dst": "$any_address"}]}}
END
cat >kubelet.yaml <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
protectKernelDefaults: true
cgroupsPerQOS: false
enforceNodeAllocatable: []
oomScoreAdj: 0
failSwapOn: false
volumePluginDir: $PWD/plugins
authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
clusterDNS: ["$dns_address"]
clusterDomain: cluster.local
resolvConf: ""
# Pods receive a changed secret after this time. The default is a minute.
syncFrequency: 15s
END

start containerd --config containerd.toml
# The caller limits this wait, because it waits for the host to become ready.
until ctr -n k8s.io images import --base-name test.local/hearth "$WORK/images/images.tar" >"$logs/import.log" 2>&1; do sleep 1; done
start kubelet --kubeconfig "$KUBECONFIG" --config kubelet.yaml --node-ip "$address" --node-labels "$labels"
start kube-proxy --kubeconfig "$KUBECONFIG" --proxy-mode nftables --conntrack-max-per-core 0 --oom-score-adj 0

# The shell stays the first process, because it must reap the orphans of the container runtime.
wait
