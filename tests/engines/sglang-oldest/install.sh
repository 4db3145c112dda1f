#!/usr/bin/env bash
# Creates a Python environment with the oldest tested SGLang (100 MB). It uses the packages of the environment with the newest one.
# Usage: install.sh FOLDER SGLANG_FOLDER.
set -euo pipefail

here="$(cd "$(dirname "$0")" && pwd)"
folder="$1"
newest="$2"
libraries_of() { "$1/venv/bin/python" -c 'import sysconfig; print(sysconfig.get_path("platlib"))'; }

"$here/../../../scripts/venv.sh" "$folder" "$here/requirements.txt" --no-cache-dir --no-deps --no-compile
shared="$(libraries_of "$newest")"
{
  echo "$shared"
  cat "$shared/vllm.pth"
} >"$(libraries_of "$folder")/sglang.pth"
