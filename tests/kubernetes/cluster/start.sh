#!/usr/bin/env bash
# Starts a Kubernetes with the host gpu-1 in the namespaces that run.sh has created, and runs the command in the arguments.
# The network of gpu-1 also has the control plane, and connects the hosts that tests add (hosts.py).
set -euo pipefail
[ $$ = 1 ] || { echo "kubernetes: this script changes mounts and the network; start it with run.sh" >&2; exit 1; }

address=10.1.0.1
ipv6_address=fd01::1
start() { "$@" >"$WORK/logs/$1.log" 2>&1 & }
retry() {
  local deadline=$((SECONDS + 300))
  until "$@" >"$WORK/logs/retry.log" 2>&1; do
    [ $SECONDS -lt $deadline ] || { echo "kubernetes: '$*' still fails; see $WORK/logs" >&2; exit 1; }
    sleep 1
  done
}

for folder in /run /var/lib; do mount -t tmpfs tmpfs "$folder"; done
tests=$PWD
mkdir "$WORK/cluster"
cd "$WORK/cluster"

ip -batch - <<END
link set lo up
link add node type veth peer name outside
address add $address/24 dev node
address add $ipv6_address/64 dev node nodad
link set node up
link set outside up
route add default via 10.1.0.2
END
echo 1 >/proc/sys/net/ipv4/ip_forward
echo 1 >/proc/sys/net/ipv6/conf/all/forwarding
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
cat >Corefile <<END
. {
  bind $address $ipv6_address
  kubernetes cluster.local {
    kubeconfig $KUBECONFIG test
  }
}
END

start etcd --data-dir /var/lib/etcd
# PodTopologyLabelsAdmission copies the zone of a host to its pods, as Kubernetes 1.35 does by default.
start kube-apiserver --etcd-servers http://127.0.0.1:2379 --advertise-address $address \
  --service-cluster-ip-range 10.3.0.0/16,fd03::/112 --feature-gates PodTopologyLabelsAdmission=true \
  --tls-cert-file api.crt --tls-private-key-file api.key --token-auth-file tokens.csv --authorization-mode RBAC \
  --service-account-issuer https://kubernetes.default.svc --service-account-key-file api.key \
  --service-account-signing-key-file api.key --kubelet-preferred-address-types InternalIP
retry kubectl get --raw /readyz
start kube-controller-manager --kubeconfig kubeconfig --leader-elect=false --root-ca-file api.crt --flex-volume-plugin-dir plugins
start kube-scheduler --kubeconfig kubeconfig --leader-elect=false
start unshare --mount --pid --uts --fork --mount-proc \
  "$tests/cluster/host.sh" gpu-1 $address 10.2.1.0/24 nvidia.com/gpu.present=true,example.com/rack=rack-1
retry kubectl wait --for condition=Ready node/gpu-1
start coredns
retry kubectl get serviceaccount default
echo "kubernetes: ready after $SECONDS s"

# The shell stays the first process, because it must reap the orphans of destroyed hosts.
cd "$tests"
"$@" || exit
