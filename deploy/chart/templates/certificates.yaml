{{- if eq .Values.tls.source "certManager" }}
{{- if not .Values.tls.issuerRef }}
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  {{- include "hearth.metadata" (list . "hearth-self-signed") | nindent 2 }}
spec:
  selfSigned: {}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  {{- include "hearth.metadata" (list . "hearth-authority") | nindent 2 }}
spec:
  secretName: hearth-authority
  isCA: true
  commonName: hearth-authority
  duration: 87600h
  # With a new key, nodes would refuse each other until all certificates are renewed.
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Never}
  issuerRef: {kind: Issuer, name: hearth-self-signed}
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  {{- include "hearth.metadata" (list . "hearth") | nindent 2 }}
spec:
  ca: {secretName: hearth-authority}
{{- end }}
{{- $roles := dict "node" "node" "operator" "operator" "router" "router" "reader" "reader" }}
{{- if ne .Values.gateway.engineNamespace "default" }}
  {{- $_ := set $roles "router" (print "router/" .Values.gateway.engineNamespace) }}
{{- end }}
{{- range .Values.tls.engineNamespaces }}
  {{- $_ := set $roles (print "engine-" .) (print "namespace/" .) }}
{{- end }}
{{- range $name, $role := $roles }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  {{- include "hearth.metadata" (list $ (print "hearth-" $name)) | nindent 2 }}
spec:
  secretName: hearth-{{ $name }}
  commonName: hearth-{{ $name }}
  uris: ["hearth://{{ $role }}"]
  {{- if eq $role "node" }}
  dnsNames: [hearth]
  usages: [digital signature, client auth, server auth]
  {{- else }}
  usages: [digital signature, client auth]
  {{- end }}
  duration: {{ $.Values.tls.duration }}
  privateKey: {algorithm: ECDSA, size: 256, encoding: PKCS8, rotationPolicy: Always}
  issuerRef: {{ $.Values.tls.issuerRef | default (dict "kind" "Issuer" "name" "hearth") | toJson }}
{{- end }}
{{- end }}
