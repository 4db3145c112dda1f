#!/usr/bin/env bash
# Creates a Python environment with the newest vLLM, without its kernels (100 MB). It uses the packages of the environment with
# vLLM for the CPU. Usage: install.sh FOLDER VLLM_FOLDER.
set -euo pipefail

here="$(cd "$(dirname "$0")" && pwd)"
folder="$1"
vllm="$2"
libraries_of() { "$1/venv/bin/python" -c 'import sysconfig; print(sysconfig.get_path("platlib"))'; }

"$here/../../../scripts/venv.sh" "$folder" "$here/requirements.txt" --no-cache-dir --no-deps --no-compile
libraries="$(libraries_of "$folder")"
libraries_of "$vllm" >"$libraries/vllm.pth"
find "$libraries/vllm" \( -name '*.so' -o -name vllm-rs \) -delete
# vLLM selects the CPU if the version in its metadata ends like this.
sed -i -E 's/^(Version: [0-9.]+)$/\1+cpu/' "$libraries"/vllm-*.dist-info/METADATA
# The tests start `vllm serve` with the changes that let this release compute on a CPU.
printf '#!/bin/sh\nexec "%s" "%s" "$@"\n' "$folder/venv/bin/python" "$here/serve_on_cpu.py" >"$folder/venv/bin/vllm"
