# Generated from deploy/chart by render.sh. The guide is docs/operations/kubernetes.md.
---
# Source: hearth/templates/network-policy.yaml
# Limits connections to the nodes. Kubernetes always admits the probes of the kubelet.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: hearth
  namespace: "hearth"
  labels:
    app.kubernetes.io/name: hearth
    app.kubernetes.io/instance: "hearth"
    app.kubernetes.io/version: "0.2.0"
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: hearth}
    matchExpressions:
      - {key: app.kubernetes.io/component, operator: In, values: [voter, storage, cold]}
  policyTypes: [Ingress]
  ingress:
    # All ports, because settings open further ones for clients.
    - from:
        - podSelector:
            matchLabels: {app.kubernetes.io/name: hearth}
        - {"podSelector":{}}
    - from: [{"namespaceSelector":{"matchLabels":{"kubernetes.io/metadata.name":"monitoring"}}}]
      ports: [{port: 7402}]
---
# Source: hearth/templates/voters.yaml
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: hearth-voter
  namespace: "hearth"
  labels:
    app.kubernetes.io/name: hearth
    app.kubernetes.io/instance: "hearth"
    app.kubernetes.io/version: "0.2.0"
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: hearth
      app.kubernetes.io/component: voter
---
# Source: hearth/templates/account.yaml
apiVersion: v1
kind: ServiceAccount
metadata:
  name: hearth
  namespace: "hearth"
  labels:
    app.kubernetes.io/name: hearth
    app.kubernetes.io/instance: "hearth"
    app.kubernetes.io/version: "0.2.0"
automountServiceAccountToken: false
---
# Source: hearth/templates/config.yaml
apiVersion: v1
kind: ConfigMap
metadata:
  name: hearth
  namespace: "hearth"
  labels:
    app.kubernetes.io/name: hearth
    app.kubernetes.io/instance: "hearth"
    app.kubernetes.io/version: "0.2.0"
data:
  hearthd.toml: |
    # The value `settings` of the chart.
  start.sh: |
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
  stop.sh: |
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
  zone.sh: |
    #!/bin/sh
    # Reads the label ZONE_LABEL of the host from the API server, and writes its value to /run/zone/name.
    set -eu
    host=$(curl --silent --show-error --fail --max-time 10 --retry 5 --cacert /run/api/ca.crt \
      --header "Authorization: Bearer $(cat /run/api/token)" \
      --header 'Accept: application/json;as=PartialObjectMetadata;g=meta.k8s.io;v=v1' \
      "https://kubernetes.default.svc/api/v1/nodes/$NODE_NAME?pretty=true")
    # Each label has a line of its own.
    echo "$host" | awk -F '"' -v label="$ZONE_LABEL" '$2 == label { print $4; exit }' >/run/zone/name
---
# Source: hearth/templates/config.yaml
# The environment of engines, for `envFrom`. They write to the node at the first address, which is that of their own host.
apiVersion: v1
kind: ConfigMap
metadata:
  name: hearth-engine
  namespace: "hearth"
  labels:
    app.kubernetes.io/name: hearth
    app.kubernetes.io/instance: "hearth"
    app.kubernetes.io/version: "0.2.0"
data:
  HEARTH_ADDR: hearth-local.hearth.svc.cluster.local:7400,hearth-voter-0.hearth-voters.hearth.svc.cluster.local:7400,hearth-voter-1.hearth-voters.hearth.svc.cluster.local:7400,hearth-voter-2.hearth-voters.hearth.svc.cluster.local:7400
  HEARTH_SOCKET_DIR: "/run/hearth"
  HEARTH_TLS_DIR: /etc/hearth/tls
---
# Source: hearth/templates/storage.yaml
# Leads each caller to the node of its own host.
apiVersion: v1
kind: Service
metadata:
  name: hearth-local
  namespace: "hearth"
  labels:
    app.kubernetes.io/name: hearth
    app.kubernetes.io/instance: "hearth"
    app.kubernetes.io/version: "0.2.0"
spec:
  internalTrafficPolicy: Local
  # Without a majority of the voters a node is not ready, but it serves its blocks.
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: hearth
    app.kubernetes.io/component: storage
  ports:
    - {name: control, port: 7400}
    - {name: blocks, port: 7401}
    - {name: http, port: 7402}
---
# Source: hearth/templates/voters.yaml
apiVersion: v1
kind: Service
metadata:
  name: hearth-voters
  namespace: "hearth"
  labels:
    app.kubernetes.io/name: hearth
    app.kubernetes.io/instance: "hearth"
    app.kubernetes.io/version: "0.2.0"
spec:
  clusterIP: None
  # Nodes find each other before they are ready.
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: hearth
    app.kubernetes.io/component: voter
  ports:
    - {name: control, port: 7400}
    - {name: blocks, port: 7401}
    - {name: http, port: 7402}
---
# Source: hearth/templates/storage.yaml
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: hearth-storage
  namespace: "hearth"
  labels:
    app.kubernetes.io/name: hearth
    app.kubernetes.io/instance: "hearth"
    app.kubernetes.io/version: "0.2.0"
spec:
  minReadySeconds: 10
  updateStrategy:
    type: RollingUpdate
    # Two pods cannot share the folder of a host.
    rollingUpdate: {maxSurge: 0, maxUnavailable: 1}
  selector:
    matchLabels:
      app.kubernetes.io/name: hearth
      app.kubernetes.io/component: storage
  template:
    metadata:
      labels:
        app.kubernetes.io/name: hearth
        app.kubernetes.io/instance: "hearth"
        app.kubernetes.io/version: "0.2.0"
        app.kubernetes.io/component: storage
      annotations:
        checksum/settings: "44136fa355b3678a1146ad16f7e8649e94fb4fc21fe77e8310c060f61caaff8a"
    spec:
      serviceAccountName: hearth
      automountServiceAccountToken: false
      # The variables of services would begin with HEARTH_, like settings.
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {"type":"RuntimeDefault"}
      nodeSelector:
        nvidia.com/gpu.present: "true"
      affinity:
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms:
            - matchExpressions:
              - key: hearth/storage
                operator: NotIn
                values:
                - "off"
      tolerations:
      - key: nvidia.com/gpu
        operator: Exists
      terminationGracePeriodSeconds: 40
      initContainers:
        # fsGroup does not apply to hostPaths.
        - name: chown
          image: "hearth:0.2.0"
          imagePullPolicy: IfNotPresent
          command: [chown, "65532:65532", /var/lib/hearth, /run/hearth]
          securityContext:
            runAsNonRoot: false
            runAsUser: 0
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL], add: [CHOWN]}
          resources:
            requests: {cpu: 100m, memory: 64Mi}
            limits: {cpu: 100m, memory: 64Mi}
          volumeMounts:
            - {name: data, mountPath: /var/lib/hearth, subPath: hearth-hearth}
            - {name: socket, mountPath: /run/hearth}
      containers:
        - name: hearthd
          image: "hearth:0.2.0"
          imagePullPolicy: IfNotPresent
          command: [sh, /etc/hearth/config/start.sh]
          env:
            - {name: ROLE, value: storage}
            - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
            - {name: POD_UID, valueFrom: {fieldRef: {fieldPath: metadata.uid}}}
            # The name and the address of the pod change with every restart. The name of its host identifies the node.
            - {name: HEARTH_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
            - {name: HEARTH_SOCKET_DIR, value: /run/hearth}
            - {name: HOST_FOLDER, value: "/mnt/nvme/hearth-hearth"}
            - {name: HEARTH_STORAGE_ONLY, value: "true"}
            - {name: HEARTH_SHUTDOWN_TIMEOUT_S, value: "20"}
            - {name: VOLUME, value: /var/lib/hearth}
            - {name: ERASE_CLUSTER, value: ""}
            - {name: DRAIN_SECONDS, value: "5"}
            - {name: HEARTH_JOIN, value: "hearth-voter-0.hearth-voters.hearth.svc.cluster.local:7400,hearth-voter-1.hearth-voters.hearth.svc.cluster.local:7400,hearth-voter-2.hearth-voters.hearth.svc.cluster.local:7400"}
            - {name: HEARTH_CONFIG, value: /etc/hearth/config/hearthd.toml}
            - {name: HEARTH_DATA_DIR, value: /var/lib/hearth/node}
            - {name: HEARTH_HOST_CAPACITY, value: "32Gi"}
            - {name: HEARTH_NVME_CAPACITY, value: "500Gi"}
            - {name: HEARTH_ROUTER_MEMORY, value: "256Mi"}
            - {name: HEARTH_TLS_DIR, value: /etc/hearth/tls}
          ports:
            - {name: control, containerPort: 7400}
            - {name: blocks, containerPort: 7401}
            - {name: http, containerPort: 7402}
            - {name: probes, containerPort: 7404}
          # This port has a thread of its own and no TLS. A storage node listens only after a voter has answered.
          startupProbe:
            httpGet: {path: /livez, port: probes, scheme: HTTP}
            periodSeconds: 1
            timeoutSeconds: 5
            failureThreshold: 3600
          livenessProbe:
            httpGet: {path: /livez, port: probes, scheme: HTTP}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: probes, scheme: HTTP}
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 3
          lifecycle:
            preStop:
              exec: {command: [sh, /etc/hearth/config/stop.sh]}
          # `kubectl describe pod` then shows why a node did not start.
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          resources:
            limits:
              memory: 38504Mi
            requests:
              cpu: "2"
              memory: 38504Mi
          volumeMounts:
            - {name: data, mountPath: /var/lib/hearth, subPath: hearth-hearth}
            - {name: socket, mountPath: /run/hearth}
            - {name: config, mountPath: /etc/hearth/config, readOnly: true}
            - {name: zone, mountPath: /run/zone, readOnly: true}
            - {name: tls, mountPath: /etc/hearth/tls, readOnly: true}
      volumes:
        - {name: data, hostPath: {path: "/mnt/nvme", type: Directory}}
        - {name: socket, hostPath: {path: "/run/hearth-hearth", type: DirectoryOrCreate}}
        - {name: config, configMap: {name: hearth}}
        - name: zone
          downwardAPI:
            items:
              - {path: name, fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}
        - {name: tls, secret: {secretName: hearth-node, defaultMode: 288}}
---
# Source: hearth/templates/voters.yaml
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: hearth-voter
  namespace: "hearth"
  labels:
    app.kubernetes.io/name: hearth
    app.kubernetes.io/instance: "hearth"
    app.kubernetes.io/version: "0.2.0"
spec:
  serviceName: hearth-voters
  # A group of Hearth has three voters.
  replicas: 3
  # No voter is ready until a majority runs, so they must not wait for each other to start.
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      app.kubernetes.io/name: hearth
      app.kubernetes.io/component: voter
  template:
    metadata:
      labels:
        app.kubernetes.io/name: hearth
        app.kubernetes.io/instance: "hearth"
        app.kubernetes.io/version: "0.2.0"
        app.kubernetes.io/component: voter
      annotations:
        checksum/settings: "44136fa355b3678a1146ad16f7e8649e94fb4fc21fe77e8310c060f61caaff8a"
    spec:
      serviceAccountName: hearth
      automountServiceAccountToken: false
      # The variables of services would begin with HEARTH_, like settings.
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {"type":"RuntimeDefault"}
      terminationGracePeriodSeconds: 35
      containers:
        - name: hearthd
          image: "hearth:0.2.0"
          imagePullPolicy: IfNotPresent
          command: [sh, /etc/hearth/config/start.sh]
          env:
            - {name: ROLE, value: voter}
            - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
            - {name: POD_UID, valueFrom: {fieldRef: {fieldPath: metadata.uid}}}
            - {name: HEARTH_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: HEARTH_SOCKET_DIR, value: "off"}
            # A voter keeps its address, so that the other nodes and the clients find it after a restart.
            - {name: HEARTH_ADVERTISE_HOST, value: "$(HEARTH_NAME).hearth-voters.hearth.svc.cluster.local"}
            - {name: HEARTH_EXPECT, value: "3"}
            - {name: HEARTH_RDMA_LISTEN, value: "off"}
            - {name: HEARTH_DIRECTORY_MEMORY, value: "2Gi"}
            - {name: HEARTH_JOIN, value: "hearth-voter-0.hearth-voters.hearth.svc.cluster.local:7400,hearth-voter-1.hearth-voters.hearth.svc.cluster.local:7400,hearth-voter-2.hearth-voters.hearth.svc.cluster.local:7400"}
            - {name: HEARTH_CONFIG, value: /etc/hearth/config/hearthd.toml}
            - {name: HEARTH_DATA_DIR, value: /var/lib/hearth/node}
            - {name: HEARTH_HOST_CAPACITY, value: "128Mi"}
            - {name: HEARTH_NVME_CAPACITY, value: "0"}
            - {name: HEARTH_ROUTER_MEMORY, value: "256Mi"}
            - {name: HEARTH_TLS_DIR, value: /etc/hearth/tls}
          ports:
            - {name: control, containerPort: 7400}
            - {name: blocks, containerPort: 7401}
            - {name: http, containerPort: 7402}
            - {name: probes, containerPort: 7404}
          # This port has a thread of its own and no TLS. A storage node listens only after a voter has answered.
          startupProbe:
            httpGet: {path: /livez, port: probes, scheme: HTTP}
            periodSeconds: 1
            timeoutSeconds: 5
            failureThreshold: 3600
          livenessProbe:
            httpGet: {path: /livez, port: probes, scheme: HTTP}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: probes, scheme: HTTP}
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 3
          # `kubectl describe pod` then shows why a node did not start.
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          resources:
            limits:
              memory: 3264Mi
            requests:
              cpu: "1"
              memory: 3264Mi
          volumeMounts:
            - {name: data, mountPath: /var/lib/hearth}
            - {name: config, mountPath: /etc/hearth/config, readOnly: true}
            - {name: zone, mountPath: /run/zone, readOnly: true}
            - {name: tls, mountPath: /etc/hearth/tls, readOnly: true}
      volumes:
        - {name: config, configMap: {name: hearth}}
        - name: zone
          downwardAPI:
            items:
              - {path: name, fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}
        - {name: tls, secret: {secretName: hearth-node, defaultMode: 288}}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: hearth
              app.kubernetes.io/component: voter
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels:
                  app.kubernetes.io/name: hearth
                  app.kubernetes.io/component: voter
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: 20Gi}}
---
# Source: hearth/templates/certificates.yaml
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: hearth-authority
  namespace: "hearth"
  labels:
    app.kubernetes.io/name: hearth
    app.kubernetes.io/instance: "hearth"
    app.kubernetes.io/version: "0.2.0"
spec:
  secretName: hearth-authority
  isCA: true
  commonName: hearth-authority
  duration: 87600h
  # With a new key, nodes would refuse each other until all certificates are renewed.
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Never}
  issuerRef: {kind: Issuer, name: hearth-self-signed}
---
# Source: hearth/templates/certificates.yaml
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: hearth-engine-default
  namespace: "hearth"
  labels:
    app.kubernetes.io/name: hearth
    app.kubernetes.io/instance: "hearth"
    app.kubernetes.io/version: "0.2.0"
spec:
  secretName: hearth-engine-default
  commonName: hearth-engine-default
  uris: ["hearth://namespace/default"]
  usages: [digital signature, client auth]
  duration: 2160h
  privateKey: {algorithm: ECDSA, size: 256, encoding: PKCS8, rotationPolicy: Always}
  issuerRef: {"kind":"Issuer","name":"hearth"}
---
# Source: hearth/templates/certificates.yaml
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: hearth-node
  namespace: "hearth"
  labels:
    app.kubernetes.io/name: hearth
    app.kubernetes.io/instance: "hearth"
    app.kubernetes.io/version: "0.2.0"
spec:
  secretName: hearth-node
  commonName: hearth-node
  uris: ["hearth://node"]
  dnsNames: [hearth]
  usages: [digital signature, client auth, server auth]
  duration: 2160h
  privateKey: {algorithm: ECDSA, size: 256, encoding: PKCS8, rotationPolicy: Always}
  issuerRef: {"kind":"Issuer","name":"hearth"}
---
# Source: hearth/templates/certificates.yaml
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: hearth-operator
  namespace: "hearth"
  labels:
    app.kubernetes.io/name: hearth
    app.kubernetes.io/instance: "hearth"
    app.kubernetes.io/version: "0.2.0"
spec:
  secretName: hearth-operator
  commonName: hearth-operator
  uris: ["hearth://operator"]
  usages: [digital signature, client auth]
  duration: 2160h
  privateKey: {algorithm: ECDSA, size: 256, encoding: PKCS8, rotationPolicy: Always}
  issuerRef: {"kind":"Issuer","name":"hearth"}
---
# Source: hearth/templates/certificates.yaml
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: hearth-reader
  namespace: "hearth"
  labels:
    app.kubernetes.io/name: hearth
    app.kubernetes.io/instance: "hearth"
    app.kubernetes.io/version: "0.2.0"
spec:
  secretName: hearth-reader
  commonName: hearth-reader
  uris: ["hearth://reader"]
  usages: [digital signature, client auth]
  duration: 2160h
  privateKey: {algorithm: ECDSA, size: 256, encoding: PKCS8, rotationPolicy: Always}
  issuerRef: {"kind":"Issuer","name":"hearth"}
---
# Source: hearth/templates/certificates.yaml
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: hearth-router
  namespace: "hearth"
  labels:
    app.kubernetes.io/name: hearth
    app.kubernetes.io/instance: "hearth"
    app.kubernetes.io/version: "0.2.0"
spec:
  secretName: hearth-router
  commonName: hearth-router
  uris: ["hearth://router"]
  usages: [digital signature, client auth]
  duration: 2160h
  privateKey: {algorithm: ECDSA, size: 256, encoding: PKCS8, rotationPolicy: Always}
  issuerRef: {"kind":"Issuer","name":"hearth"}
---
# Source: hearth/templates/certificates.yaml
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: hearth-self-signed
  namespace: "hearth"
  labels:
    app.kubernetes.io/name: hearth
    app.kubernetes.io/instance: "hearth"
    app.kubernetes.io/version: "0.2.0"
spec:
  selfSigned: {}
---
# Source: hearth/templates/certificates.yaml
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: hearth
  namespace: "hearth"
  labels:
    app.kubernetes.io/name: hearth
    app.kubernetes.io/instance: "hearth"
    app.kubernetes.io/version: "0.2.0"
spec:
  ca: {secretName: hearth-authority}
