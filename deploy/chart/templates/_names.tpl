{{/* Names and labels. Names do not contain the release, so engines find Hearth under the same ones everywhere. */}}

{{- define "hearth.labels" -}}
app.kubernetes.io/name: hearth
app.kubernetes.io/instance: {{ .Release.Name | quote }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
{{- end }}

{{/* Takes the root and a name. */}}
{{- define "hearth.metadata" -}}
{{- $root := first . -}}
name: {{ last . }}
namespace: {{ $root.Release.Namespace | quote }}
labels:
  {{- include "hearth.labels" $root | nindent 2 }}
{{- end }}

{{/* Takes a role: voter, storage or gateway. */}}
{{- define "hearth.selector" -}}
app.kubernetes.io/name: hearth
app.kubernetes.io/component: {{ . }}
{{- end }}

{{- define "hearth.image" -}}
{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}
{{- end }}

{{- define "hearth.domain" -}}
{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{- define "hearth.seeds" -}}
{{- range until 3 }}{{ if . }},{{ end }}hearth-voter-{{ . }}.hearth-voters.{{ include "hearth.domain" $ }}:7400{{ end }}
{{- end }}

{{- define "hearth.socketHostPath" -}}
{{ .Values.storage.socketHostPath | default (print "/run/hearth-" .Release.Namespace) }}
{{- end }}

{{- define "hearth.ports" -}}
- {name: control, port: 7400}
- {name: blocks, port: 7401}
- {name: http, port: 7402}
{{- end }}
