#!/usr/bin/env bash
# Runs a command in a network namespace, for tests with fixed ports that other programs may use.
# Usage: own_network.sh COMMAND...
set -euo pipefail

if ! unshare --map-root-user --net ip link set lo up 2>/dev/null; then
  echo "tests: cannot create a network namespace, so the tests use the ports of this host" >&2
  exec "$@"
fi
exec unshare --map-root-user --net sh -c 'ip link set lo up && exec "$@"' sh "$@"
