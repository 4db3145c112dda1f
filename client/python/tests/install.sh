#!/usr/bin/env bash
# Creates the environment in which the Python package is built and tested (100 MB), builds the wheel and installs it
# there. Usage: install.sh FOLDER.
set -euo pipefail

here="$(cd "$(dirname "$0")" && pwd)"
folder="$1"
"$here/../../../scripts/venv.sh" "$folder" "$here/requirements.txt"

# The client alone is built with other features than together with the server. Separate target folders avoid rebuilds.
echo "python: building the wheel"
rm -rf "$folder/wheel"
CARGO_TARGET_DIR="$folder/target" CARGO_BUILD_JOBS="${JOBS:-2}" "$folder/venv/bin/maturin" build --quiet \
  --release --locked --manifest-path "$here/../Cargo.toml" --out "$folder/wheel"
"$folder/venv/bin/python" -m pip --disable-pip-version-check --quiet install --force-reinstall --no-deps \
  "$folder"/wheel/hearth_kv-*.whl
