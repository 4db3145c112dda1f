{{- if .Values.serviceMonitor.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  {{- include "hearth.metadata" (list . "hearth") | nindent 2 }}
    {{- with .Values.serviceMonitor.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: hearth
  endpoints:
    - port: http
      interval: {{ .Values.serviceMonitor.interval }}
      # The label `namespace` of a metric is a tenant of Hearth. Prometheus would rename it in favour of that of the pod.
      honorLabels: true
      {{- if ne .Values.tls.source "none" }}
      scheme: https
      # Without the certificate of a reader, the metrics of models and tenants are missing.
      tlsConfig:
        serverName: hearth
        ca: {secret: {name: hearth-reader, key: ca.crt}}
        cert: {secret: {name: hearth-reader, key: tls.crt}}
        keySecret: {name: hearth-reader, key: tls.key}
      {{- end }}
      # `instance` is the name of the node, so that its series continue after a restart.
      relabelings:
        # Each cluster is a job of its own.
        - targetLabel: job
          replacement: hearth-{{ .Release.Namespace }}
        - sourceLabels: [__meta_kubernetes_pod_name]
          targetLabel: instance
        {{- if not .Values.storage.volumeClaim.enabled }}
        - sourceLabels: [__meta_kubernetes_pod_label_app_kubernetes_io_component, __meta_kubernetes_pod_node_name]
          regex: storage;(.+)
          targetLabel: instance
        {{- end }}
        - action: labeldrop
          regex: pod
    {{- if .Values.gateway.enabled }}
    - port: api
      interval: {{ .Values.serviceMonitor.interval }}
      {{- if .Values.gateway.tlsSecret }}
      scheme: https
      tlsConfig: {{ .Values.serviceMonitor.gatewayTlsConfig | default (dict "insecureSkipVerify" true) | toJson }}
      {{- end }}
      {{- with .Values.gateway.metricsKeySecret }}
      authorization: {credentials: {name: {{ quote . }}, key: key}}
      {{- end }}
      relabelings:
        - targetLabel: job
          replacement: hearth-gateway-{{ .Release.Namespace }}
        - sourceLabels: [__meta_kubernetes_pod_name]
          targetLabel: instance
    {{- end }}
{{- end }}
