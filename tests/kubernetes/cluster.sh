#!/usr/bin/env bash
# Starts a Kubernetes with one node in the namespaces that run.sh has created, and runs the command in the arguments.
set -euo pipefail
[ $$ = 1 ] || { echo "kubernetes: this script changes mounts and the network; start it with run.sh" >&2; exit 1; }

address=10.1.0.1
start() { "$@" >"$WORK/logs/$1.log" 2>&1 & }
retry() {
  local deadline=$((SECONDS + 300))
  until "$@" >"$WORK/logs/retry.log" 2>&1; do
    [ $SECONDS -lt $deadline ] || { echo "kubernetes: '$*' still fails; see $WORK/logs" >&2; exit 1; }
    sleep 1
  done
}

for folder in /run /var/lib /var/log; do mount -t tmpfs tmpfs "$folder"; done
mkdir /run/cluster
cd /run/cluster

# These sysctls belong to the whole machine. With protectKernelDefaults the kubelet only reads them, here from files.
for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
  kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
  echo "${setting#*=}" >"${setting##*/}"
  mount --bind "${setting##*/}" "/proc/sys/${setting%=*}"
done

hostname gpu-1
ip -batch - <<END
link set lo up
link add node type veth peer name outside
address add $address/24 dev node
link set node up
link set outside up
route add default via 10.1.0.2
END
unset {http,https,all}_proxy {HTTP,HTTPS,ALL}_PROXY

# All components share one key and one administrator, because no other network reaches this one.
openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=kubernetes -keyout api.key -out api.crt \
  -addext "subjectAltName=IP:$address,DNS:kubernetes.default.svc" 2>/dev/null
echo 'admin,admin,admin,system:masters' >tokens.csv
export KUBECONFIG=$PWD/kubeconfig KUBECACHEDIR=$PWD/cache
cat >kubeconfig <<END
clusters: [{name: test, cluster: {server: "https://$address:6443", certificate-authority: $PWD/api.crt}}]
users: [{name: admin, user: {token: admin}}]
contexts: [{name: test, context: {cluster: test, user: admin}}]
current-context: test
END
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
 "ipam": {"type": "host-local", "subnet": "10.2.0.0/16", "routes": [{"dst": "0.0.0.0/0"}]}}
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
clusterDNS: [$address]
clusterDomain: cluster.local
resolvConf: ""
END
cat >Corefile <<END
. {
  bind $address
  kubernetes cluster.local {
    kubeconfig $KUBECONFIG test
  }
}
END

start etcd --data-dir /var/lib/etcd
start containerd --config containerd.toml
start kube-apiserver --etcd-servers http://127.0.0.1:2379 --advertise-address $address --service-cluster-ip-range 10.3.0.0/16 \
  --tls-cert-file api.crt --tls-private-key-file api.key --token-auth-file tokens.csv --authorization-mode RBAC \
  --service-account-issuer https://kubernetes.default.svc --service-account-key-file api.key \
  --service-account-signing-key-file api.key --kubelet-preferred-address-types InternalIP
retry ctr -n k8s.io images import --base-name test.local/hearth "$WORK/images/images.tar"
retry kubectl get --raw /readyz
start kube-controller-manager --kubeconfig kubeconfig --leader-elect=false --root-ca-file api.crt --flex-volume-plugin-dir plugins
start kube-scheduler --kubeconfig kubeconfig --leader-elect=false
start kubelet --kubeconfig kubeconfig --config kubelet.yaml --node-ip $address \
  --node-labels nvidia.com/gpu.present=true,example.com/rack=rack-1
retry kubectl wait --for condition=Ready node/gpu-1
start kube-proxy --kubeconfig kubeconfig --proxy-mode nftables --conntrack-max-per-core 0 --oom-score-adj 0
start coredns
retry kubectl get serviceaccount default
echo "kubernetes: ready after $SECONDS s"

# The shell stays the first process, because it must reap the orphans of the container runtime.
cd "$OLDPWD"
"$@" || exit
