apiVersion: v1
kind: Service
metadata:
  {{- include "hearth.metadata" (list . "hearth-voters") | nindent 2 }}
spec:
  clusterIP: None
  # Nodes find each other before they are ready.
  publishNotReadyAddresses: true
  selector:
    {{- include "hearth.selector" "voter" | nindent 4 }}
  ports:
    {{- include "hearth.ports" . | nindent 4 }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "hearth.metadata" (list . "hearth-voter") | nindent 2 }}
spec:
  serviceName: hearth-voters
  # A group of Hearth has three voters.
  replicas: 3
  # No voter is ready until a majority runs, so they must not wait for each other to start.
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      {{- include "hearth.selector" "voter" | nindent 6 }}
  template:
    {{- include "hearth.pod" (dict "root" . "role" "voter" "key" "voters" "pod" .Values.voters "hostCapacity" "128Mi" "nvmeCapacity" "0") | nindent 4 }}
      topologySpreadConstraints:
        - topologyKey: {{ .Values.zone.label | default "topology.kubernetes.io/zone" }}
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              {{- include "hearth.selector" "voter" | nindent 14 }}
      {{- if .Values.voters.separateHosts }}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels:
                  {{- include "hearth.selector" "voter" | nindent 18 }}
      {{- end }}
  {{- include "hearth.volumeClaim" (list .Values.voters.volumeSize .Values.voters.storageClassName) | nindent 2 }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- include "hearth.metadata" (list . "hearth-voter") | nindent 2 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "hearth.selector" "voter" | nindent 6 }}
