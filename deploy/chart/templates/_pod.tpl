{{/*
The pod of a voter, a storage node or a cold node. Takes `root`, `role`, `key` (the name of the role's values), `pod` (those values),
`hasHostPaths`, `hostCapacity` and `nvmeCapacity`.
*/}}
{{- define "hearth.pod" -}}
{{- $root := .root }}
{{- $values := $root.Values }}
{{- $needsChown := and .hasHostPaths .pod.chownHostPaths }}
{{- $hasTls := ne $values.tls.source "none" }}
{{- $folder := print "hearth-" $root.Release.Namespace -}}
{{- /* Settings that a running node reloads do not restart it. */ -}}
{{ include "hearth.podBase" (dict "root" $root "role" .role "pod" .pod "fixedSettings" (omit $values.settings "log_level" "http_hosts")) }}
  {{- if .pod.hostNetwork }}
  hostNetwork: true
  dnsPolicy: ClusterFirstWithHostNet
  {{- end }}
  {{- /* 15 s cover the first call of the hook and the exit of the process. Voters have the default of 20 s for the shutdown. */}}
  terminationGracePeriodSeconds: {{ add (.pod.drainSeconds | default 0) (.pod.shutdownSeconds | default 20) 15 }}
  {{- if or $needsChown $values.zone.label }}
  initContainers:
    {{- if $needsChown }}
    # fsGroup does not apply to hostPaths.
    - name: chown
      image: {{ include "hearth.image" $root | quote }}
      imagePullPolicy: {{ $values.image.pullPolicy }}
      command: [chown, "65532:65532", /var/lib/hearth, /run/hearth{{ range .pod.drives }}{{ if not .raw }}, /drives{{ clean .path }}{{ end }}{{ end }}]
      securityContext:
        runAsNonRoot: false
        runAsUser: 0
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities: {drop: [ALL], add: [CHOWN]}
      {{- include "hearth.initResources" . | nindent 6 }}
      volumeMounts:
        - {name: data, mountPath: /var/lib/hearth, subPath: {{ $folder }}}
        - {name: socket, mountPath: /run/hearth}
        {{- range $index, $drive := .pod.drives }}
        {{- if not .raw }}
        - {name: drive-{{ $index }}, mountPath: /drives{{ clean .path }}, subPath: {{ $folder }}}
        {{- end }}
        {{- end }}
    {{- end }}
    {{- if $values.zone.label }}
    - name: zone
      image: {{ $values.zone.image | quote }}
      command: [sh, /etc/hearth/config/zone.sh]
      env:
        - {name: ZONE_LABEL, value: {{ quote $values.zone.label }}}
        - {name: NODE_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
      {{- include "hearth.restricted" . | nindent 6 }}
      {{- include "hearth.initResources" . | nindent 6 }}
      volumeMounts:
        - {name: config, mountPath: /etc/hearth/config, readOnly: true}
        - {name: api, mountPath: /run/api, readOnly: true}
        - {name: zone, mountPath: /run/zone}
    {{- end }}
  {{- end }}
  containers:
    - name: hearthd
      image: {{ include "hearth.image" $root | quote }}
      imagePullPolicy: {{ $values.image.pullPolicy }}
      command: [sh, /etc/hearth/config/start.sh]
      env:
        {{- include "hearth.env" . | nindent 8 }}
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
      {{- if .pod.drainSeconds }}
      lifecycle:
        preStop:
          exec: {command: [sh, /etc/hearth/config/stop.sh]}
      {{- end }}
      # `kubectl describe pod` then shows why a node did not start.
      terminationMessagePolicy: FallbackToLogsOnError
      {{- if include "hearth.hasRawDrive" .pod.drives }}
      # No other container may open a device of the host.
      securityContext:
        privileged: true
        readOnlyRootFilesystem: true
      {{- else if .pod.rdmaResource }}
      # RDMA locks the memory for blocks. A user other than root gains the capability only from the file of the program.
      securityContext:
        allowPrivilegeEscalation: true
        readOnlyRootFilesystem: true
        capabilities: {drop: [ALL], add: [IPC_LOCK]}
      {{- else }}
      {{- include "hearth.restricted" . | nindent 6 }}
      {{- end }}
      resources:
        {{- include "hearth.resources" . | nindent 8 }}
      volumeMounts:
        {{- if .hasHostPaths }}
        - {name: data, mountPath: /var/lib/hearth, subPath: {{ $folder }}}
        - {name: socket, mountPath: /run/hearth}
        {{- range $index, $drive := .pod.drives }}
        - {name: drive-{{ $index }}, mountPath: /drives{{ clean .path }}{{ if not .raw }}, subPath: {{ $folder }}{{ end }}}
        {{- end }}
        {{- else }}
        - {name: data, mountPath: /var/lib/hearth}
        {{- end }}
        - {name: config, mountPath: /etc/hearth/config, readOnly: true}
        - {name: zone, mountPath: /run/zone, readOnly: true}
        {{- if $hasTls }}
        - {name: tls, mountPath: /etc/hearth/tls, readOnly: true}
        {{- end }}
  volumes:
    {{- if .hasHostPaths }}
    - {name: data, hostPath: {path: {{ quote .pod.hostPath }}, type: Directory}}
    - {name: socket, hostPath: {path: {{ include "hearth.socketHostPath" $root | quote }}, type: DirectoryOrCreate}}
    {{- range $index, $drive := .pod.drives }}
    - {name: drive-{{ $index }}, hostPath: {path: {{ clean .path }}, type: {{ if .raw }}BlockDevice{{ else }}Directory{{ end }}}}
    {{- end }}
    {{- else if eq .role "cold" }}
    - {name: data, persistentVolumeClaim: {claimName: {{ quote .pod.claimName }}}}
    {{- end }}
    - {name: config, configMap: {name: hearth}}
    {{- if $values.zone.label }}
    - {name: zone, emptyDir: {}}
    - name: api
      projected:
        sources:
          - serviceAccountToken: {path: token, expirationSeconds: 600}
          - configMap: {name: kube-root-ca.crt}
    {{- else }}
    - name: zone
      downwardAPI:
        items:
          - {path: name, fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}
    {{- end }}
    {{- /* 288 is 0440. */}}
    {{- if $hasTls }}
    - {name: tls, secret: {secretName: hearth-node, defaultMode: 288}}
    {{- end }}
{{- end }}

{{/*
The metadata, the security context and the scheduling of every pod; the caller continues `spec`. Takes `root`, `role`, `pod`
and `fixedSettings`, which are the settings whose change replaces the pod.
*/}}
{{- define "hearth.podBase" -}}
{{- $root := .root }}
{{- $values := $root.Values -}}
metadata:
  labels:
    {{- include "hearth.labels" $root | nindent 4 }}
    app.kubernetes.io/component: {{ .role }}
    {{- with $values.podLabels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
  annotations:
    checksum/settings: {{ .fixedSettings | toJson | sha256sum | quote }}
    {{- with $values.podAnnotations }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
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
    {{- if include "hearth.hasRawDrive" .pod.drives }}
    supplementalGroups: [{{ int .pod.rawDriveGroup }}]
    {{- end }}
    seccompProfile: {{ .pod.seccompProfile | default (dict "type" "RuntimeDefault") | toJson }}
  {{- with $values.image.pullSecrets }}
  imagePullSecrets:
    {{- range . }}
    - name: {{ quote . }}
    {{- end }}
  {{- end }}
  {{- range $key := list "nodeSelector" "affinity" "tolerations" "priorityClassName" }}
  {{- with get $.pod $key }}
  {{- toYaml (dict $key .) | nindent 2 }}
  {{- end }}
  {{- end }}
{{- end }}

{{- define "hearth.env" -}}
{{- $values := .root.Values -}}
- {name: ROLE, value: {{ .role }}}
- {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
- {name: POD_UID, valueFrom: {fieldRef: {fieldPath: metadata.uid}}}
{{- if .hasHostPaths }}
# The name and the address of the pod change with every restart. The name of its host identifies the node.
- {name: HEARTH_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
- {name: HEARTH_SOCKET_DIR, value: /run/hearth}
- {name: HOST_FOLDER, value: {{ printf "%s/hearth-%s" .pod.hostPath .root.Release.Namespace | quote }}}
{{- else }}
- {name: HEARTH_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
- {name: HEARTH_SOCKET_DIR, value: "off"}
{{- end }}
{{- if eq .role "cold" }}
- {name: HEARTH_COLD, value: "true"}
{{- end }}
{{- if ne .role "voter" }}
- {name: HEARTH_STORAGE_ONLY, value: "true"}
- {name: HEARTH_SHUTDOWN_TIMEOUT_S, value: "{{ int .pod.shutdownSeconds }}"}
- {name: VOLUME, value: /var/lib/hearth}
- {name: ERASE_CLUSTER, value: {{ quote .pod.eraseCluster }}}
- {name: DRAIN_SECONDS, value: "{{ int .pod.drainSeconds }}"}
{{- with .pod.writeBudget }}
- {name: HEARTH_WRITE_BUDGET, value: {{ quote . }}}
{{- end }}
{{- else }}
# A voter keeps its address, so that the other nodes and the clients find it after a restart.
- {name: HEARTH_ADVERTISE_HOST, value: "$(HEARTH_NAME).hearth-voters.{{ include "hearth.domain" .root }}"}
- {name: HEARTH_EXPECT, value: "3"}
- {name: HEARTH_RDMA_LISTEN, value: "off"}
- {name: HEARTH_DIRECTORY_MEMORY, value: {{ quote $values.directoryMemory }}}
{{- end }}
- {name: HEARTH_JOIN, value: {{ include "hearth.seeds" .root | quote }}}
- {name: HEARTH_CONFIG, value: /etc/hearth/config/hearthd.toml}
- {name: HEARTH_DATA_DIR, value: /var/lib/hearth/node}
- {name: HEARTH_HOST_CAPACITY, value: {{ quote .hostCapacity }}}
{{- if .pod.drives }}
- {name: HEARTH_NVME_SLAB, value: {{ include "hearth.slabs" .pod.drives | quote }}}
{{- else }}
- {name: HEARTH_NVME_CAPACITY, value: {{ quote .nvmeCapacity }}}
{{- end }}
- {name: HEARTH_ROUTER_MEMORY, value: {{ quote $values.routerMemory }}}
{{- if eq $values.tls.source "none" }}
- {name: HEARTH_INSECURE, value: "true"}
{{- else }}
- {name: HEARTH_TLS_DIR, value: /etc/hearth/tls}
{{- end }}
{{- with $values.extraEnv }}
{{ toYaml . }}
{{- end }}
{{- end }}

{{/* Takes a size and a storage class. */}}
{{- define "hearth.volumeClaim" -}}
volumeClaimTemplates:
  - metadata:
      name: data
    spec:
      accessModes: [ReadWriteOnce]
      {{- with last . }}
      storageClassName: {{ quote . }}
      {{- end }}
      resources: {requests: {storage: {{ first . }}}}
{{- end }}

{{- define "hearth.restricted" -}}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end }}

{{- define "hearth.initResources" -}}
resources:
  requests: {cpu: 100m, memory: 64Mi}
  limits: {cpu: 100m, memory: 64Mi}
{{- end }}
