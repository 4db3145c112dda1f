#!/usr/bin/env bash
# Creates a Python environment with the stores and routers that Hearth is compared with. It uses the packages of vLLM's environment.
# A package that cannot be installed is left out, and the benchmarks report it as missing. The next call tries it again.
# Usage: install.sh FOLDER VLLM_FOLDER.
set -euo pipefail

here="$(cd "$(dirname "$0")" && pwd)"
folder="$1"
vllm="$2"
libraries_of() { "$1/venv/bin/python" -c 'import sysconfig; print(sysconfig.get_path("platlib"))'; }

create_environment() {
  "$here/../../scripts/venv.sh" "$folder" "$1" --no-cache-dir --no-deps || return
  libraries_of "$vllm" >"$(libraries_of "$folder")/vllm.pth"
}

if create_environment "$here/requirements.txt"; then
  exit 0
fi

create_environment /dev/null
grep -v '^#' "$here/requirements.txt" | while read -r requirement; do
  "$folder/venv/bin/python" -m pip --disable-pip-version-check --quiet install --only-binary :all: --no-deps "$requirement" ||
    echo "peers: cannot install $requirement; the benchmarks run without it" >&2
done
