#!/usr/bin/env bash
# Creates a Python environment with LMCache for the CPU (120 MB). It uses the packages of vLLM's environment.
# Usage: install.sh FOLDER VLLM_FOLDER [OTHER_REQUIREMENTS].
set -euo pipefail

here="$(cd "$(dirname "$0")" && pwd)"
folder="$1"
vllm="$2"
libraries_of() { "$1/venv/bin/python" -c 'import sysconfig; print(sysconfig.get_path("platlib"))'; }

"$here/../../../scripts/venv.sh" "$folder" "${3:-$here/requirements.txt}" --no-cache-dir --no-deps
libraries_of "$vllm" >"$(libraries_of "$folder")/vllm.pth"
