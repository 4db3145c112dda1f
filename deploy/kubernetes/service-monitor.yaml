# Generated from deploy/chart by render.sh. The guide is docs/operations/kubernetes.md.
---
# Source: hearth/templates/service-monitor.yaml
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: hearth
  namespace: "hearth"
  labels:
    app.kubernetes.io/name: hearth
    app.kubernetes.io/instance: "hearth"
    app.kubernetes.io/version: "0.2.0"
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: hearth
  endpoints:
    - port: http
      interval: 15s
      # The label `namespace` of a metric is a tenant of Hearth. Prometheus would rename it in favour of that of the pod.
      honorLabels: true
      scheme: https
      # Without the certificate of a reader, the metrics of models and tenants are missing.
      tlsConfig:
        serverName: hearth
        ca: {secret: {name: hearth-reader, key: ca.crt}}
        cert: {secret: {name: hearth-reader, key: tls.crt}}
        keySecret: {name: hearth-reader, key: tls.key}
      # `instance` is the name of the node, so that its series continue after a restart.
      relabelings:
        # Each cluster is a job of its own.
        - targetLabel: job
          replacement: hearth-hearth
        - sourceLabels: [__meta_kubernetes_pod_name]
          targetLabel: instance
        - sourceLabels: [__meta_kubernetes_pod_label_app_kubernetes_io_component, __meta_kubernetes_pod_node_name]
          regex: storage;(.+)
          targetLabel: instance
        - action: labeldrop
          regex: pod
