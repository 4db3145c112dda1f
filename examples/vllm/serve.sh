#!/usr/bin/env bash
# Starts vLLM with Hearth as a KV cache that all engines of the cluster share.
#
#     HEARTH_ADDR=127.0.0.1:7400 examples/vllm/serve.sh MODEL [FLAGS OF VLLM]...
#
# First install Hearth in the environment of vLLM and start a node, as in docs/quickstart.md.
set -euo pipefail

if [[ $# -eq 0 ]]; then
  echo "usage: $0 MODEL [FLAGS OF VLLM]..." >&2
  exit 2
fi
flags="$(hearth engine-config vllm)"
# The printed flags are quoted for a shell.
eval 'exec vllm serve "$@"' "$flags"
