{{/* The drives of a storage node. In the pod, each is below /drives with the path that it has on the host. */}}

{{/* Takes the values of `storage`, and returns their disk space after refusing drives that cannot work. */}}
{{- define "hearth.diskCapacity" -}}
{{- $mebibytes := 0 }}
{{- $paths := list }}
{{- range .drives }}
  {{- if $.volumeClaim.enabled }}
    {{- fail "storage.drives are paths of the host, which storage.volumeClaim does not use; remove one of them" }}
  {{- else if has (clean .path) $paths }}
    {{- fail (printf "storage.drives names %s twice" .path) }}
  {{- else if lt (include "hearth.mebibytes" .capacity | int64) 128 }}
    {{- fail (printf "the capacity of %s in storage.drives is too small; use at least 128Mi" .path) }}
  {{- else if and (hasPrefix "/dev/" .path) (not .raw) }}
    {{- fail (printf "%s in storage.drives is a device; add `raw: true`, or name the mount point of its file system" .path) }}
  {{- else if and .raw (not $.rawDriveGroup) }}
    {{- fail "raw drives need a privileged container and the group of the devices; permit that with storage.rawDriveGroup, usually 6" }}
  {{- end }}
  {{- $paths = append $paths (clean .path) }}
  {{- $mebibytes = add $mebibytes (include "hearth.mebibytes" .capacity) }}
{{- end }}
{{- ternary (printf "%dMi" $mebibytes) .nvmeCapacity (gt $mebibytes 0) }}
{{- end }}

{{/* Takes the drives, and returns the value of --nvme-slab. */}}
{{- define "hearth.slabs" -}}
{{- range $index, $drive := . }}
  {{- if $index }},{{ end }}/drives{{ clean .path }}{{ if not .raw }}/blocks.slab{{ end }}:{{ .capacity }}
{{- end }}
{{- end }}

{{/* Takes the drives, and returns a text if one of them is raw. */}}
{{- define "hearth.hasRawDrive" -}}
{{- range . }}{{ if .raw }}true{{ end }}{{ end }}
{{- end }}
