#!/usr/bin/env bash
# Runs a command in a network namespace, in which the fixed ports of the guides are free. Usage: own_network.sh COMMAND...
set -euo pipefail

if ! unshare --map-root-user --net ip link set lo up 2>/dev/null; then
  echo "guides: cannot create a network namespace, so the tests use the ports of this host" >&2
  exec "$@"
fi
exec unshare --map-root-user --net sh -c 'ip link set lo up && exec "$@"' sh "$@"
