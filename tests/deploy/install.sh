#!/usr/bin/env bash
# Installs the Python packages, Helm and SeaweedFS for these tests. Usage: install.sh FOLDER.
set -euo pipefail

here="$(cd "$(dirname "$0")" && pwd)"
folder="$1"
"$here/../../scripts/venv.sh" "$folder" "$here/requirements.txt"
# The tests read only the schema in this package.
[ -d "$folder/kserve" ] || "$folder/venv/bin/pip" --disable-pip-version-check --quiet install --no-deps --target "$folder/kserve" kserve==0.21.0

if ! command -v helm >/dev/null && [ ! -x "$folder/conda/bin/helm" ]; then
  command -v micromamba >/dev/null || { echo "deploy: install Helm (https://helm.sh) or micromamba" >&2; exit 1; }
  micromamba create --quiet --yes --prefix "$folder/conda" --channel conda-forge kubernetes-helm
fi

if ! command -v weed >/dev/null && [ ! -x "$folder/seaweedfs/bin/weed" ]; then
  command -v micromamba >/dev/null || { echo "deploy: install SeaweedFS (https://seaweedfs.com) or micromamba" >&2; exit 1; }
  micromamba create --quiet --yes --prefix "$folder/seaweedfs" --channel conda-forge seaweedfs
fi
