#!/usr/bin/env bash
# Fails if `cargo build --release` enables code for tests, such as planted bugs or tokio's virtual time.
# Cargo unifies features, so one such dependency in any crate of the workspace would add that code to all programs.
set -euo pipefail
cd "$(dirname "$0")/../.."

features="$(cargo tree --locked --workspace --edges normal,build --prefix none --format '{p} {f}')"
if grep -E '^(hearth-|tokio ).*[ ,](sim|planted-bugs|shuttle|next-release|test-util)([ ,]|$)' <<<"$features"; then
  echo "the programs contain test code: enable these features only in dev-dependencies" >&2
  exit 1
fi
