#!/usr/bin/env bash
# Installs guidellm and inference-perf, each in an environment of its own. Usage: install_load_tools.sh FOLDER VLLM_FOLDER.
set -euo pipefail

here="$(cd "$(dirname "$0")" && pwd)"
folder="$1"
venv="$here/../../../scripts/venv.sh"
libraries_of() { "$1/venv/bin/python" -c 'import sysconfig; print(sysconfig.get_path("platlib"))'; }

"$venv" "$folder/guidellm" "$here/guidellm.txt" --no-deps --no-compile
libraries_of "$2" >"$(libraries_of "$folder/guidellm")/vllm.pth"

# inference-perf needs Python 3.12.
python="${PYTHON:-python3}"
if ! "$python" -c 'import sys; sys.exit(sys.version_info < (3, 12))'; then
  python="$folder/conda/bin/python"
  if [ ! -x "$python" ]; then
    command -v micromamba >/dev/null || { echo "agents: set PYTHON to Python 3.12 or newer, or install micromamba" >&2; exit 1; }
    micromamba create --quiet --yes --prefix "$folder/conda" --override-channels --channel conda-forge python=3.12
  fi
fi
PYTHON="$python" "$venv" "$folder/inference-perf" "$here/inference-perf.txt" --no-compile
