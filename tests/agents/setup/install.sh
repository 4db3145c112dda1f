#!/usr/bin/env bash
# Installs Claude Code, Codex, client libraries for Python and Node.js, and the chat templates of many models (1.2 GB).
# Usage: install.sh FOLDER. Needs Node.js 22, or micromamba to install it.
set -euo pipefail

here="$(cd "$(dirname "$0")" && pwd)"
folder="$1"
"$here/../../../scripts/venv.sh" "$folder" "$here/requirements.txt"
[ -d "$folder/templates" ] || "$folder/venv/bin/python" "$here/templates.py" "$folder/templates"

PATH="$folder/conda/bin:$PATH"
if ! node -e 'process.exit(parseInt(process.versions.node) < 22 ? 1 : 0)' 2>/dev/null; then
  command -v micromamba >/dev/null || { echo "agents: install Node.js 22 or newer, or micromamba" >&2; exit 1; }
  micromamba create --quiet --yes --prefix "$folder/conda" --channel conda-forge nodejs=22
  hash -r
fi
cmp -s "$here/package.json" "$folder/installed.json" && exit
cp "$here/package.json" "$folder/package.json"
(cd "$folder" && npm install --no-audit --no-fund --no-package-lock)
cp "$here/package.json" "$folder/installed.json"
