#!/usr/bin/env bash
# Creates a Python environment with vLLM for CUDA (1.5 GB). It uses the packages of the environment with vLLM for the CPU,
# whose PyTorch is built for CUDA. Usage: install.sh FOLDER VLLM_FOLDER.
set -euo pipefail

here="$(cd "$(dirname "$0")" && pwd)"
folder="$1"
vllm="$2"
libraries_of() { "$1/venv/bin/python" -c 'import sysconfig; print(sysconfig.get_path("platlib"))'; }

"$here/../../../scripts/venv.sh" "$folder" "$here/requirements.txt" --no-cache-dir --no-deps --no-compile
libraries="$(libraries_of "$folder")"
libraries_of "$vllm" >"$libraries/vllm.pth"
# The tests import Hearth without its wheel, by whose entry point vLLM finds the plugin.
metadata="$libraries/hearth_kv-0.dist-info"
mkdir -p "$metadata"
printf 'Metadata-Version: 2.1\nName: hearth-kv\nVersion: 0\n' >"$metadata/METADATA"
printf '[vllm.general_plugins]\nhearth = hearth.vllm:install_plugin\n' >"$metadata/entry_points.txt"
