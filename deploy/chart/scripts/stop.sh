#!/bin/sh
# The preStop hook of a storage node: drains it for at most DRAIN_SECONDS.
#
# A hook cannot distinguish a restart from the end of a host. It therefore neither waits for all blocks nor removes the
# node, which would erase its drives, and start.sh cancels the drain.
set -eu

state=$(hearth --deadline-ms 2000 nodes | awk -v name="$HEARTH_NAME" '$2 == name && $3 != "removed" && $3 != "replaced" { print $3 }')
# An operator drains this node already, or the node does not serve.
[ "$state" = up ] || exit 0

# The file comes first, because a drain without an answer may have begun.
touch "$VOLUME/drained"
sync "$VOLUME"
# Blocks that were not copied in time stay on the disk.
timeout "$DRAIN_SECONDS" hearth node drain "$HEARTH_NAME" --wait || true
