#!/bin/sh
# Starts hearthd in a pod. For a storage node it first compares the data folder with the cluster of the voters.
set -eu
# The first process of a container ignores signals without a handler.
trap 'exit 0' TERM

log() { echo "start: $*" >&2; }

# Waits for an answer of a voter. Sets `cluster` to its id, and `states` to those of the records with this node's name.
read_cluster() {
  attempts=0
  until nodes=$(hearth --addr "$HEARTH_JOIN" nodes 2>&1); do
    attempts=$((attempts + 1))
    [ "$attempts" != 1 ] || log "waiting for the pods hearth-voter-0 to hearth-voter-2"
    # Calls fail during every installation, until the voters have their volumes and DNS names. Only a long wait is an error.
    [ $((attempts % 120)) != 0 ] || log "no voter has answered $attempts calls: $nodes"
    sleep 1
  done
  cluster=$(echo "$nodes" | awk '$1 == "cluster" { print $2 }')
  states=$(echo "$nodes" | awk -v name="$HEARTH_NAME" '$2 == name && $3 != "replaced" { print $3 }' | sort -u)
}

# A volume outlives the installation that wrote it. With its data, the node would wait for voters that no longer exist.
check_owner() {
  owner=$(cat "$VOLUME/cluster" 2>/dev/null || true)
  [ "$owner" != "$cluster" ] || return 0
  if [ -n "$owner" ]; then
    if [ "$owner" != "$ERASE_CLUSTER" ]; then
      log "${HOST_FOLDER:-the volume} of $HEARTH_NAME belongs to cluster $owner, but the voters form cluster $cluster. Nothing was changed." \
        "To delete that data, upgrade with --set-string storage.eraseCluster=$owner; to keep it, use another hostPath or volume"
      exit 1
    fi
    log "deleting the data of cluster $owner"
    rm -rf "$HEARTH_DATA_DIR" "$VOLUME/drained"
    [ ! -d /drives ] || find /drives -type f -name 'blocks.slab*' -delete
  fi
  echo "$cluster" >"$VOLUME/cluster"
}

# Cancels the drain of stop.sh. The drain of an operator stays.
undo_drain() {
  while [ -e "$VOLUME/drained" ] && [ "$states" != removed ] && ! hearth --addr "$HEARTH_JOIN" node undrain "$HEARTH_NAME"; do
    log "waiting for a majority of the voters, to cancel the drain"
    sleep 1
    read_cluster
  done
  rm -f "$VOLUME/drained"
}

# A removed node keeps its identity until hearthd has erased its drives, and then joins as a new node. It stays out in the
# pod in which it was removed, because that container restarts until the operator takes the pod from the host.
rejoin_after_removal() {
  if [ "$states" = removed ]; then
    member_pod=$(cat "$VOLUME/pod" 2>/dev/null || true)
    if [ ! -e "$HEARTH_DATA_DIR/erased.json" ] || [ "$member_pod" = "$POD_UID" ]; then
      return 0
    fi
    # Without its metadata, hearthd takes a new identity.
    log "this node was removed from the cluster and has erased its drives; it joins as a new one"
    rm -rf "$HEARTH_DATA_DIR/meta"
  fi
  echo "$POD_UID" >"$VOLUME/pod"
}

if [ "$ROLE" != voter ]; then
  read_cluster
  check_owner
  undo_drain
  rejoin_after_removal
fi

# A cold node creates no folder, because its mount may be missing. A pod starts only with its volume.
if [ "$ROLE" = cold ] && [ ! -d "$HEARTH_DATA_DIR" ]; then
  mkdir -m 700 "$HEARTH_DATA_DIR"
fi

if [ "$HEARTH_SOCKET_DIR" != off ]; then
  # Only root, this user and this group may open the socket.
  chmod 750 "$HEARTH_SOCKET_DIR"
  umask 007
fi

case $POD_IP in
  *:*) any='[::]' own="[$POD_IP]" ;;
  *) any=0.0.0.0 own=$POD_IP ;;
esac
export HEARTH_LISTEN="$any:7400" HEARTH_DATA_LISTEN="$any:7401" HEARTH_HTTP_LISTEN="$any:7402"
export HEARTH_PROBE_LISTEN="$any:7404"
export HEARTH_ADVERTISE_HOST="${HEARTH_ADVERTISE_HOST:-$own}"

zone=$(cat /run/zone/name)
if [ -n "$zone" ]; then
  export HEARTH_ZONE="$zone"
else
  log "this node has no zone, so replicas may share a failure domain; check zone.label and the labels of the host"
fi
exec hearthd
