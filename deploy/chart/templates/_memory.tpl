{{/* Memory of a pod. The sum is that of `MemoryPlan` in hearthd, so a limit that it would refuse stops no running pod. */}}

{{/* Takes a quantity of Kubernetes. */}}
{{- define "hearth.bytes" -}}
{{- if kindIs "string" . }}
  {{- $number := regexFind "^[0-9.]+" . }}
  {{- $factors := dict "" 1 "k" 1e3 "M" 1e6 "G" 1e9 "T" 1e12 "Ki" 1024 "Mi" 1048576 "Gi" 1073741824 "Ti" 1099511627776 }}
  {{- $factor := get $factors (trimPrefix $number .) }}
  {{- if not (and $number $factor) }}
    {{- fail (printf "%q is not a size; write a number and a unit, such as 40Gi" .) }}
  {{- end }}
  {{- mulf $number $factor | int64 }}
{{- else }}
  {{- int64 . }}
{{- end }}
{{- end }}

{{/* Takes a quantity, and rounds it up to MiB. */}}
{{- define "hearth.mebibytes" -}}
{{- div (add (include "hearth.bytes" .) 1048575) 1048576 }}
{{- end }}

{{/* Takes the description of a pod (see _pod.tpl). */}}
{{- define "hearth.resources" -}}
{{- $values := .root.Values }}
{{- $requests := deepCopy (dig "resources" "requests" dict .pod) }}
{{- $limits := deepCopy (dig "resources" "limits" dict .pod) }}
{{- $arena := include "hearth.mebibytes" .hostCapacity | int64 }}
{{- if lt $arena 128 }}
  {{- fail (printf "storage.hostCapacity %s is too small; use at least 128Mi" .hostCapacity) }}
{{- end }}
{{- $disk := include "hearth.mebibytes" .nvmeCapacity | int64 }}
{{- if and (gt $disk 0) (lt $disk 128) }}
  {{- fail (printf "storage.nvmeCapacity %s is too small; use 0, or at least 128Mi" .nvmeCapacity) }}
{{- end }}
{{- $diskIndex := div (add $disk 511) 512 }}
{{- $needed := add 320 (include "hearth.mebibytes" $values.routerMemory) $diskIndex }}
{{- $for := "the router's index, metadata and buffers" }}
{{- if .pod.hugepages }}
  {{- $pages := printf "%dMi" (add $arena (mod $arena 2)) }}
  {{- $_ := set $requests "hugepages-2Mi" $pages }}
  {{- $_ := set $limits "hugepages-2Mi" $pages }}
{{- else }}
  {{- $needed = add $needed $arena }}
  {{- $for = printf "%s of blocks (hostCapacity), %s" .hostCapacity $for }}
{{- end }}
{{- /* The margin is for the control state and for peaks, which hearthd does not check at its start. */}}
{{- $advised := add $needed 512 }}
{{- if eq .role "voter" }}
  {{- $advised = add $advised (include "hearth.mebibytes" $values.directoryMemory) }}
{{- else }}
  {{- /* As `MemoryPlan::margin_bytes`: page tables, the messages of RDMA connections, and the threads of each processor. */}}
  {{- $rdmaMessages := min 2560 (max 128 (div $arena 16)) }}
  {{- $advised = add $advised (div $arena 512) $rdmaMessages (mul .pod.cpus 8) }}
{{- end }}
{{- if and .pod.rdmaResource (not (hasKey $limits (toString .pod.rdmaResource))) }}
  {{- $_ := set $limits .pod.rdmaResource 1 }}
{{- end }}
{{- if not (hasKey $limits "memory") }}
  {{- $_ := set $limits "memory" (printf "%dMi" (max $advised (include "hearth.mebibytes" ($requests.memory | default 0)))) }}
{{- else if lt (include "hearth.bytes" $limits.memory | int64) (mul $needed 1048576) }}
  {{- fail (printf "%s.resources.limits.memory is %v, but a node needs at least %dMi for %s. Remove the limit, and the chart sets %dMi" .key $limits.memory $needed $for $advised) }}
{{- end }}
{{- $_ := set $requests "memory" ($requests.memory | default $limits.memory) }}
{{- if gt (include "hearth.bytes" $requests.memory | int64) (include "hearth.bytes" $limits.memory | int64) }}
  {{- fail (printf "%s.resources.requests.memory is %v, which exceeds the limit of %v; lower it" .key $requests.memory $limits.memory) }}
{{- end }}
{{- toYaml (dict "requests" $requests "limits" $limits) }}
{{- end }}
