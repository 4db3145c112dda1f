{{- $storage := deepCopy .Values.storage }}
{{- /* The network operator sets this label while it replaces the driver, which it cannot unload while a node has it open. */}}
{{- if $storage.rdmaResource }}
  {{- $affinity := $storage.affinity | default dict }}
  {{- $terms := dig "nodeAffinity" "requiredDuringSchedulingIgnoredDuringExecution" "nodeSelectorTerms" (list dict) $affinity }}
  {{- $hasDriver := dict "key" "network.nvidia.com/operator.mofed.wait" "operator" "NotIn" "values" (list "true") }}
  {{- range $terms }}
    {{- $_ := set . "matchExpressions" (append (.matchExpressions | default list) $hasDriver) }}
  {{- end }}
  {{- $required := dict "requiredDuringSchedulingIgnoredDuringExecution" (dict "nodeSelectorTerms" $terms) }}
  {{- $_ := set $storage "affinity" (mergeOverwrite $affinity (dict "nodeAffinity" $required)) }}
{{- end }}
{{- $claim := $storage.volumeClaim }}
{{- if and $claim.enabled (lt (include "hearth.mebibytes" $claim.size | int64) (add (include "hearth.mebibytes" $storage.nvmeCapacity) 1024)) }}
  {{- fail (printf "storage.volumeClaim.size is %s, but must exceed storage.nvmeCapacity (%v) by at least 1Gi; change one of them" $claim.size $storage.nvmeCapacity) }}
{{- end }}
# Leads each caller to the node of its own host.
apiVersion: v1
kind: Service
metadata:
  {{- include "hearth.metadata" (list . "hearth-local") | nindent 2 }}
spec:
  {{- /* With volume claims, a host may have no node. Its engines then use the node of another host. */}}
  {{- if not $claim.enabled }}
  internalTrafficPolicy: Local
  {{- else if semverCompare ">=1.34.0-0" .Capabilities.KubeVersion.Version }}
  trafficDistribution: PreferSameNode
  {{- end }}
  # Without a majority of the voters a node is not ready, but it serves its blocks.
  publishNotReadyAddresses: true
  selector:
    {{- include "hearth.selector" "storage" | nindent 4 }}
  ports:
    {{- include "hearth.ports" . | nindent 4 }}
---
apiVersion: apps/v1
kind: {{ ternary "StatefulSet" "DaemonSet" $claim.enabled }}
metadata:
  {{- include "hearth.metadata" (list . "hearth-storage") | nindent 2 }}
spec:
  minReadySeconds: {{ int $storage.minReadySeconds }}
  {{- if $claim.enabled }}
  serviceName: hearth-local
  replicas: {{ int $claim.replicas }}
  podManagementPolicy: Parallel
  {{- include "hearth.volumeClaim" (list $claim.size $claim.storageClassName) | nindent 2 }}
  {{- else }}
  updateStrategy:
    type: RollingUpdate
    # Two pods cannot share the folder of a host.
    rollingUpdate: {maxSurge: 0, maxUnavailable: {{ toJson $storage.maxUnavailable }}}
  {{- end }}
  selector:
    matchLabels:
      {{- include "hearth.selector" "storage" | nindent 6 }}
  template:
    {{- include "hearth.pod" (dict "root" . "role" "storage" "key" "storage" "pod" $storage "hasHostPaths" (not $claim.enabled) "hostCapacity" $storage.hostCapacity "nvmeCapacity" (include "hearth.diskCapacity" $storage)) | nindent 4 }}
{{- if $claim.enabled }}
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              {{- include "hearth.selector" "storage" | nindent 14 }}
---
# A DaemonSet needs no budget, because `kubectl drain` does not evict its pods.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- include "hearth.metadata" (list . "hearth-storage") | nindent 2 }}
spec:
  maxUnavailable: {{ toJson $storage.maxUnavailable }}
  selector:
    matchLabels:
      {{- include "hearth.selector" "storage" | nindent 6 }}
{{- end }}
{{- if .Values.cold.claimName }}
{{- $cold := merge (pick $storage "cpus" "shutdownSeconds" "eraseCluster" "seccompProfile") .Values.cold }}
---
apiVersion: v1
kind: Service
metadata:
  {{- include "hearth.metadata" (list . "hearth-cold") | nindent 2 }}
spec:
  clusterIP: None
  selector:
    {{- include "hearth.selector" "cold" | nindent 4 }}
  ports:
    {{- include "hearth.ports" . | nindent 4 }}
---
# Unlike a Deployment, a StatefulSet starts no second pod while the first one may still write to the volume.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "hearth.metadata" (list . "hearth-cold") | nindent 2 }}
spec:
  serviceName: hearth-cold
  replicas: 1
  selector:
    matchLabels:
      {{- include "hearth.selector" "cold" | nindent 6 }}
  template:
    {{- include "hearth.pod" (dict "root" . "role" "cold" "key" "cold" "pod" $cold "hasHostPaths" false "hostCapacity" $cold.hostCapacity "nvmeCapacity" $cold.capacity) | nindent 4 }}
{{- end }}
