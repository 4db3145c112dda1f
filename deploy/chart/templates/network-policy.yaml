{{- $policy := .Values.networkPolicy }}
{{- if $policy.enabled }}
{{- if and .Values.storage.hostNetwork (not $policy.hostCidrs) }}
  {{- fail "with storage.hostNetwork, the NetworkPolicy would separate storage nodes from voters; name the hosts' addresses in networkPolicy.hostCidrs, or set networkPolicy.enabled=false" }}
{{- end }}
# Limits connections to the nodes. Kubernetes always admits the probes of the kubelet.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  {{- include "hearth.metadata" (list . "hearth") | nindent 2 }}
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
        {{- range $policy.clients }}
        - {{ toJson . }}
        {{- end }}
        {{- range $policy.hostCidrs }}
        - ipBlock: {cidr: {{ quote . }}}
        {{- end }}
    {{- /* A rule with an empty list would admit every source. */}}
    {{- with $policy.httpClients }}
    - from: {{ toJson . }}
      ports: [{port: 7402}]
    {{- end }}
{{- end }}
