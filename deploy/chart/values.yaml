# Hearth runs three voters, which are its directory nodes, and one storage node on each GPU host.
# The guide is docs/operations/kubernetes.md. Keys that this file does not mention are refused.
#
# Check these first: image.repository, storage.nodeSelector, storage.hostPath, storage.hostCapacity, storage.nvmeCapacity, tls.source.

image:
  # The image of `make dist`, in a registry of yours.
  repository: hearth
  # Default: the version of the chart.
  tag: ""
  pullPolicy: IfNotPresent
  # Names of secrets.
  pullSecrets: []

# A DaemonSet on the hosts of the engines. These nodes have `storage_only`, so they never hold the directory.
storage:
  # Memory for blocks on each host. Engines cannot use this memory. Sizes are whole numbers with a unit of Kubernetes: 64Gi, not 64GiB.
  hostCapacity: 32Gi
  # Puts that memory in huge pages of 2 MiB. The pod stays pending on a host that has not reserved enough of them.
  hugepages: false
  # Disk space for blocks on each host. 0 disables the disk tier.
  nvmeCapacity: 500Gi
  # The drives of each host, if it has several. They replace nvmeCapacity, and hostPath then holds only the index. A pod does not
  # start if a path is missing. Each is the mount point of a file system, or with `raw: true` a block device without other data:
  #   - {path: /mnt/nvme1, capacity: 3500Gi}
  #   - {path: /dev/hearth/nvme2, capacity: 3500Gi, raw: true}
  drives: []
  # The group that may read and write the raw drives; `disk` is 6 on most hosts. Kubernetes lets only a privileged container
  # open a device of its host, so the node can then open every device of this group. Required with raw drives.
  rawDriveGroup: 0
  # Processors of the largest host. The memory limit includes the threads of a node for them.
  cpus: 192
  # Bytes per day that each node may write to its disk, such as 1400Gi; `hearth size` proposes a value. Default: no limit.
  writeBudget: ""
  # Replaces the DaemonSet and its hostPaths with a StatefulSet and a volume for each pod, as Pod Security `restricted`
  # requires. Engines then use TCP instead of shared memory. hostPath, socketHostPath and chownHostPaths have no effect.
  volumeClaim:
    enabled: false
    # The number of storage nodes.
    replicas: 3
    # Must hold nvmeCapacity, 1Gi of metadata and the overhead of the file system. Size and class are fixed at the installation.
    size: 550Gi
    # Use a class of local NVMe disks. Default: the default class of the cluster.
    storageClassName: ""
  # Mount point of the local NVMe disk. The node uses the folder hearth-NAMESPACE in it. The pod does not start if the
  # path is missing, so that blocks never fill the system disk.
  hostPath: /mnt/nvme
  # Folder of the host for the socket through which engines read blocks in shared memory. Default: /run/hearth-NAMESPACE.
  socketHostPath: ""
  # Kubernetes creates both folders, and those on the drives, for root. An init container, with the capability CHOWN and no other, assigns them to
  # the user 65532. Set false if your hosts create them for that user; no container runs as root then.
  chownHostPaths: true
  # A node refuses a folder with data of another cluster, such as an earlier installation, and logs the id of that
  # cluster. Set the id here to delete that data.
  eraseCluster: ""
  # Before a pod stops, engines write to other nodes, and the node copies blocks that only it has for at most this time.
  # The node cancels this drain when it returns. 0 disables it.
  drainSeconds: 5
  # Time after SIGTERM for writing blocks from memory to disk.
  shutdownSeconds: 20
  # Pods that a rolling update stops at a time. Keep it below the number of replicas of a block to avoid misses.
  # With volumeClaim, this limits evictions, and an update stops one pod at a time.
  maxUnavailable: 1
  # Pause of a rolling update after each pod, in which the node reports the blocks on its disk.
  minReadySeconds: 10
  # Uses the network of the host: needed for RDMA, and faster than an overlay network. Ports 7400 to 7402 and 7404 must be free.
  hostNetwork: false
  # The resource under which your device plugin offers the RDMA devices of a host (see values-rdma.yaml). With it, the node
  # also gets the capability IPC_LOCK, and the DaemonSet leaves a host while NVIDIA's network operator replaces its driver.
  rdmaResource: ""
  # The default profile of containerd and CRI-O forbids io_uring. The node then uses threads, which take more CPU time.
  seccompProfile: {type: RuntimeDefault}
  # The chart computes memory and huge pages. It refuses a memory limit that is too low. A CPU limit delays reads.
  resources:
    requests: {cpu: "2"}
  # The label of NVIDIA's GPU operator. Helm merges maps: to use another label, set this one to null.
  nodeSelector:
    nvidia.com/gpu.present: "true"
  # `kubectl label node NAME hearth/storage=off` excludes one host.
  affinity:
    nodeAffinity:
      requiredDuringSchedulingIgnoredDuringExecution:
        nodeSelectorTerms:
          - matchExpressions:
              - {key: hearth/storage, operator: NotIn, values: ["off"]}
  tolerations:
    - {key: nvidia.com/gpu, operator: Exists}
  # Use a class above that of the engines. Otherwise the pod stays pending on a host whose memory they have taken.
  priorityClassName: ""

# One pod that keeps the blocks that storage nodes would evict on a shared file system (docs/operations/remote-storage.md).
cold:
  # The name of an existing PersistentVolumeClaim of that file system. Default: no such pod.
  claimName: ""
  # Space for blocks in that volume.
  capacity: 10Ti
  # Memory for the blocks that are being written or read.
  hostCapacity: 8Gi
  resources:
    requests: {cpu: "2"}
  nodeSelector: {}
  tolerations: []

# A StatefulSet of three pods, on hosts that autoscalers and spot markets seldom remove. They have no disk tier.
voters:
  # The volume of each voter. Every change of metadata waits for it, so use an SSD. Both values are fixed at the installation.
  volumeSize: 20Gi
  # Default: the default class of the cluster.
  storageClassName: ""
  # Requires three different hosts. Set false only in a test cluster with fewer.
  separateHosts: true
  resources:
    requests: {cpu: "1"}
  nodeSelector: {}
  tolerations: []
  priorityClassName: ""

# A Deployment of hearth-gateway, which serves the APIs of OpenAI and Anthropic to agents (docs/integrations/agents.md).
gateway:
  enabled: false
  # Each gateway has its sessions, stored responses and retention budgets in its own memory. With more than one replica,
  # the Service sends all connections of a client address to one pod.
  replicas: 1
  # The namespace of Hearth (the tenant) in which the gateway's engines run. The gateway's certificate names it.
  engineNamespace: default
  # Name of a secret whose entry `keys` has the API keys of clients, one per line. A line that starts with # is a comment.
  # Required, unless `settings` has tenants or `insecure: true`.
  apiKeysSecret: ""
  # Name of a secret whose entry `key` Prometheus sends to the gateway. If clients need keys, the metrics with the names
  # of models and engines need this key.
  metricsKeySecret: ""
  # Name of a secret of the type kubernetes.io/tls, with which the gateway serves HTTPS. Renewals need no restart.
  tlsSecret: ""
  # The gateway's settings file, whose keys are the flags of `hearth-gateway --help` with underscores. `engine` is required.
  # The gateway checks these keys, Helm does not. Set tlsSecret instead of listen_tls_dir. With IPv6, set listen to
  # "[::]:7500". Example:
  #   engine: [vllm=dns+http://vllm:8000]
  #   alias: ["claude-*=qwen"]
  #   media_hosts: [images.example.com]   # without it, requests may have media only as data: URLs
  #   tenants: {research: {keys: /etc/tenants/research, weight: 3}}
  settings: {}
  service: {type: ClusterIP, port: 7500, annotations: {}}
  # The gateway divides the requested memory, at least 1Gi, among its budgets. 2560Mi hold about 480 requests of 131,000 tokens.
  resources:
    requests: {cpu: "1", memory: 2560Mi}
  # For the files that `settings` names, such as the keys of tenants, engine_key, engine_ca and model_folder.
  extraVolumes: []
  extraVolumeMounts: []
  extraEnv: []
  nodeSelector: {}
  affinity: {}
  tolerations: []
  priorityClassName: ""

# Memory of each voter for the directory of blocks (`directory_memory`); `hearth size` calculates it. Beyond it, new blocks replace old ones.
directoryMemory: 2Gi
# Memory of every node for the router's index of the blocks that engines hold.
routerMemory: 256Mi

# Replicas of a block are spread over zones.
zone:
  # The label of a host that names its zone, such as a rack.
  # - Empty: topology.kubernetes.io/zone, which Kubernetes 1.35 and later copy to pods. This needs no permissions. With
  #   earlier versions, nodes have no zone.
  # - Any label, with any version: an init container reads it from the API server. The chart creates a ClusterRole that
  #   may get nodes, and only that container receives the token.
  label: ""
  # The image of that container, with sh and curl.
  image: quay.io/curl/curl:8.11.1

tls:
  # - certManager: cert-manager issues and renews the secrets hearth-node, hearth-operator, hearth-router, hearth-reader
  #   and hearth-engine-NAMESPACE. Renewals need no restart.
  # - secrets: you create them, each with ca.crt, tls.crt and tls.key (docs/operations/security.md).
  # - none: every pod that reaches a node can read and write every block.
  # To change from or to none, delete all pods after the upgrade: nodes with and without TLS do not work together.
  source: certManager
  # Default: an authority for this release only. Every user of a shared issuer can request the certificate of a node.
  # The issuer must fill ca.crt. Example: {kind: ClusterIssuer, name: hearth}
  issuerRef: {}
  # Validity of the certificates. They are renewed after two thirds of it.
  duration: 2160h
  # Namespaces of Hearth (tenants) that get a certificate for their engines.
  engineNamespaces: [default]

# Limits connections to voters and storage nodes, if the cluster's network plugin enforces policies. The pods of the chart
# may always connect. `clients` and `httpClients` have the format of `from` in a NetworkPolicy.
networkPolicy:
  enabled: true
  # Engines and other clients, for all ports. Default: all pods of this namespace. Pods with hostNetwork need an ipBlock.
  clients:
    - podSelector: {}
  # The address ranges of the hosts, from which storage nodes with hostNetwork call the voters.
  hostCidrs: []
  # Prometheus and request routers, for the HTTP port only.
  httpClients:
    - namespaceSelector:
        matchLabels: {kubernetes.io/metadata.name: monitoring}

# For the Prometheus operator. The job is called hearth-NAMESPACE, as the alerts and dashboards expect.
serviceMonitor:
  enabled: false
  interval: 15s
  # Labels that your Prometheus selects, such as {release: kube-prometheus-stack}.
  labels: {}
  # Verifies the certificate of gateway.tlsSecret, such as {serverName: llm.example.com}. Default: no verification,
  # because Prometheus connects to the addresses of pods, which the certificate does not name.
  gatewayTlsConfig: {}

# Settings of hearthd for all nodes (docs/reference/configuration.md). Changes of log_level and http_hosts need no restart.
# Keys: compression, directory_groups, disk_driver, election_timeout_ms, expected_block_size, http_hosts, insecure,
# log_format, log_level, nvme_reuse_failed_extents, prefault_arena, rdma_devices, rdma_listen, rdma_service_level,
# rdma_traffic_class, rdma_unencrypted, remove_down_after_s.
# directory_groups applies only to a new cluster.
settings: {}

# More variables of hearthd, such as [{name: OTEL_EXPORTER_OTLP_ENDPOINT, value: "http://collector:4318"}].
extraEnv: []
podLabels: {}
podAnnotations: {}
# The DNS domain of the Kubernetes cluster.
clusterDomain: cluster.local
