{{- $gateway := .Values.gateway }}
{{- if $gateway.enabled }}
{{- $hasTls := ne .Values.tls.source "none" }}
{{- $settings := dict "listen" "0.0.0.0:7500" "addr" (include "hearth.seeds" . | splitList ",") }}
{{- /* Each secret is mounted at /etc/hearth/VOLUME. Its setting names that folder, or a file in it. */}}
{{- $secrets := dict }}
{{- range list
  (dict "volume" "tls" "setting" "tls_dir" "secret" (and $hasTls "hearth-router"))
  (dict "volume" "listen-tls" "setting" "listen_tls_dir" "secret" $gateway.tlsSecret)
  (dict "volume" "api-keys" "setting" "api_keys" "secret" $gateway.apiKeysSecret "file" "/keys")
  (dict "volume" "metrics-key" "setting" "metrics_keys" "secret" $gateway.metricsKeySecret "file" "/key")
}}
  {{- if .secret }}
    {{- $_ := set $secrets .volume .secret }}
    {{- $_ := set $settings .setting (print "/etc/hearth/" .volume (get . "file")) }}
  {{- end }}
{{- end }}
{{- $settings = mergeOverwrite $settings $gateway.settings }}
{{- if not (or $settings.api_keys $settings.tenants $settings.insecure) }}
  {{- fail "the gateway has no API keys; set gateway.apiKeysSecret or gateway.settings.tenants, or accept every client with gateway.settings.insecure=true" }}
{{- end }}
{{- if not $settings.engine }}
  {{- fail "the gateway has no engine; set gateway.settings.engine, such as [vllm=dns+http://vllm:8000]" }}
{{- end }}
{{- $env := $gateway.extraEnv | default list }}
{{- if and (dig "requests" "memory" "" ($gateway.resources | default dict)) (not $settings.memory) }}
  {{- $request := dict "resourceFieldRef" (dict "resource" "requests.memory") }}
  {{- $env = prepend $env (dict "name" "HEARTH_GATEWAY_MEMORY" "valueFrom" $request) }}
{{- end }}
{{- $scheme := ternary "HTTPS" "HTTP" (ne $gateway.tlsSecret "") }}
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "hearth.metadata" (list . "hearth-gateway") | nindent 2 }}
data:
  gateway.toml: |
    {{- /* toToml would write 256 as 256.0, which the gateway refuses. */}}
    {{- range $key, $value := omit $settings "tenants" }}
    {{ $key }} = {{ toJson $value }}
    {{- end }}
    {{- range $name, $tenant := $settings.tenants }}
    [tenants.{{ toJson $name }}]
    {{- range $key, $value := $tenant }}
    {{ $key }} = {{ toJson $value }}
    {{- end }}
    {{- end }}
---
apiVersion: v1
kind: Service
metadata:
  {{- include "hearth.metadata" (list . "hearth-gateway") | nindent 2 }}
  annotations: {{ toJson $gateway.service.annotations }}
spec:
  type: {{ $gateway.service.type }}
  {{- if gt (int $gateway.replicas) 1 }}
  sessionAffinity: ClientIP
  {{- end }}
  selector:
    {{- include "hearth.selector" "gateway" | nindent 4 }}
  ports:
    {{- /* The ServiceMonitor would scrape a port with the name `http` as that of a node. */}}
    - {name: api, port: {{ int $gateway.service.port }}, targetPort: api, appProtocol: {{ lower $scheme }}}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "hearth.metadata" (list . "hearth-gateway") | nindent 2 }}
spec:
  replicas: {{ int $gateway.replicas }}
  selector:
    matchLabels:
      {{- include "hearth.selector" "gateway" | nindent 6 }}
  template:
    {{- /* A running gateway reloads all other settings. */}}
    {{- $fixed := pick $settings "listen" "addr" "http_hosts" "tls_dir" "log_format" "engine_ca" "insecure" "memory" }}
    {{- include "hearth.podBase" (dict "root" . "role" "gateway" "pod" $gateway "fixedSettings" $fixed) | nindent 4 }}
      # After SIGTERM, the gateway accepts requests for 5 s, and then waits at most 900 s for the running ones.
      terminationGracePeriodSeconds: 915
      containers:
        - name: gateway
          image: {{ include "hearth.image" . | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command: [hearth-gateway, --config, /etc/hearth/config/gateway.toml]
          env: {{ toJson $env }}
          ports:
            - {name: api, containerPort: 7500}
          livenessProbe:
            httpGet: {path: /health, port: api, scheme: {{ $scheme }}}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /ready, port: api, scheme: {{ $scheme }}}
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 3
          terminationMessagePolicy: FallbackToLogsOnError
          {{- include "hearth.restricted" . | nindent 10 }}
          resources: {{ toJson ($gateway.resources | default dict) }}
          volumeMounts:
            - {name: config, mountPath: /etc/hearth/config, readOnly: true}
            {{- range $volume, $_ := $secrets }}
            - {name: {{ $volume }}, mountPath: /etc/hearth/{{ $volume }}, readOnly: true}
            {{- end }}
            {{- range $gateway.extraVolumeMounts }}
            - {{ toJson . }}
            {{- end }}
      volumes:
        - {name: config, configMap: {name: hearth-gateway}}
        {{- range $volume, $secret := $secrets }}
        - {name: {{ $volume }}, secret: {secretName: {{ quote $secret }}, defaultMode: 288}}
        {{- end }}
        {{- range $gateway.extraVolumes }}
        - {{ toJson . }}
        {{- end }}
{{- end }}
