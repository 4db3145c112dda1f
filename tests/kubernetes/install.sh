#!/usr/bin/env bash
# Installs Kubernetes, Helm, a container runtime and pytest in a folder. Usage: install.sh FOLDER.
set -euo pipefail

here="$(cd "$(dirname "$0")" && pwd)"
folder="$1"
"$here/../../scripts/venv.sh" "$folder" "$here/requirements.txt"
for program in curl openssl ip nft; do
  command -v "$program" >/dev/null || apt-get install -y -qq --no-install-recommends curl openssl iproute2 nftables
done
! cmp -s "$0" "$folder/installed-by" || exit 0

command -v micromamba >/dev/null || { echo "kubernetes: install micromamba (https://mamba.readthedocs.io)" >&2; exit 1; }
rm -rf "$folder/conda" "$folder/debian"
micromamba create --quiet --yes --prefix "$folder/conda" --override-channels --channel conda-forge \
  kubernetes-{server,node,client}=1.34 kubernetes-helm=4 etcd coredns

# These packages are only unpacked, because an installation would start a service and replace the runtime of Docker.
mkdir "$folder/debian"
(cd "$folder/debian" && apt-get download -qq -o APT::Sandbox::User=root containerd runc containernetworking-plugins)
for package in "$folder"/debian/*.deb; do
  dpkg-deb --extract "$package" "$folder/debian"
  rm "$package"
done
cp "$0" "$folder/installed-by"
