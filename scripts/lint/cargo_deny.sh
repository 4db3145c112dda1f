#!/usr/bin/env bash
# Runs cargo-deny, and installs it first if FOLDER does not have it. Usage: cargo_deny.sh FOLDER ARGUMENT...
set -euo pipefail

version=0.19.0
prefix="$1/$version"
shift

install_prebuilt() {
  command -v micromamba >/dev/null &&
    micromamba create --quiet --yes --prefix "$prefix" --channel conda-forge "cargo-deny=$version"
}

if [ ! -x "$prefix/bin/cargo-deny" ] && ! install_prebuilt; then
  echo "lint: compiling cargo-deny, which takes some minutes; with micromamba it would be downloaded"
  env -u CARGO_TARGET_DIR cargo install --quiet --locked --debug --root "$prefix" "cargo-deny@$version"
fi
exec "$prefix/bin/cargo-deny" "$@"
