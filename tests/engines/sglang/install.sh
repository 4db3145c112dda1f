#!/usr/bin/env bash
# Creates a Python environment with SGLang for the CPU (800 MB). It uses the packages of vLLM's environment.
# Usage: install.sh FOLDER VLLM_FOLDER.
set -euo pipefail

here="$(cd "$(dirname "$0")" && pwd)"
folder="$1"
vllm="$2"
libraries_of() { "$1/venv/bin/python" -c 'import sysconfig; print(sysconfig.get_path("platlib"))'; }

"$vllm/venv/bin/python" -c 'import os, sysconfig; os.stat(sysconfig.get_path("include") + "/Python.h")' 2>/dev/null || {
  echo "python: no Python.h, which SGLang compiles with: install python3-dev" >&2
  exit 1
}
"$here/../../../scripts/venv.sh" "$folder" "$here/requirements.txt" --no-cache-dir --no-deps
libraries="$(libraries_of "$folder")"
libraries_of "$vllm" >"$libraries/vllm.pth"
# Only Triton's compiler for GPUs needs these.
rm -rf "$libraries"/triton/backends/amd/lib/*.so "$libraries"/triton/backends/nvidia/{bin,lib/cupti*} \
  "$libraries"/triton/_C/libproton.so
