{{- $installed := dig "metadata" "labels" "app.kubernetes.io/instance" .Release.Name (lookup "v1" "ConfigMap" .Release.Namespace "hearth") }}
{{- if ne $installed .Release.Name }}
  {{- fail (printf "the namespace %s has the release %q of Hearth already, and a namespace holds one. Upgrade that release, or install %q in another namespace" .Release.Namespace $installed .Release.Name) }}
{{- end }}
{{- if and .Values.storage.rdmaResource (ne .Values.tls.source "none") (not .Values.settings.rdma_unencrypted) }}
  {{- fail "storage.rdmaResource is set, but RDMA does not encrypt the bytes of blocks; permit that with settings.rdma_unencrypted=true" }}
{{- end }}
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "hearth.metadata" (list . "hearth") | nindent 2 }}
data:
  hearthd.toml: |
    # The value `settings` of the chart.
    {{- range $key, $value := .Values.settings }}
    {{ $key }} = {{ toJson $value }}
    {{- end }}
  {{- (.Files.Glob "scripts/*").AsConfig | nindent 2 }}
---
# The environment of engines, for `envFrom`. They write to the node at the first address, which is that of their own host.
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "hearth.metadata" (list . "hearth-engine") | nindent 2 }}
data:
  HEARTH_ADDR: hearth-local.{{ include "hearth.domain" . }}:7400,{{ include "hearth.seeds" . }}
  HEARTH_SOCKET_DIR: {{ ternary "off" "/run/hearth" .Values.storage.volumeClaim.enabled | quote }}
  {{- if ne .Values.tls.source "none" }}
  HEARTH_TLS_DIR: /etc/hearth/tls
  {{- end }}
