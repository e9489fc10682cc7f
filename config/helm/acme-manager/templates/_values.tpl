{{/*
`helm upgrade --reuse-values` ignores this chart's values.yaml, and uses the defaults of the installed chart. Templates
must therefore work without any value that an earlier chart lacks. `(.Values.section).key` tolerates a missing section.
*/}}

{{/* Takes a switch that is on by default. Returns "true", or nothing if the switch is false. */}}
{{- define "acme-manager.isOn" -}}
{{- if ne (toString .) "false" }}true{{ end -}}
{{- end }}

{{- define "acme-manager.http01Port" -}}
{{- .Values.service.http01Port | default 80 -}}
{{- end }}

{{/* The entries of a map that are not empty, each on a new line. Takes a list of the indentation and the map. */}}
{{- define "acme-manager.optionalFields" -}}
{{- range $key, $value := last . -}}
{{- if $value -}}
{{- toYaml (dict $key $value) | nindent (first $) -}}
{{- end -}}
{{- end -}}
{{- end }}

{{/* Takes a list of the name of a template with defaults, and a map whose entries replace those defaults. */}}
{{- define "acme-manager.withDefaults" -}}
{{- $result := include (first .) dict | fromYaml -}}
{{- range $key, $value := last . -}}
{{- $_ := set $result $key $value -}}
{{- end -}}
{{- toYaml $result -}}
{{- end }}

{{/* Takes a Kubernetes quantity, and returns its bytes. The API server rewrites quantities, such as 1.5Gi to 1536Mi. */}}
{{- define "acme-manager.bytes" -}}
{{- $factors := dict "" 1 "m" 1e-3 "k" 1e3 "M" 1e6 "G" 1e9 "T" 1e12 "Ki" 0x1p10 "Mi" 0x1p20 "Gi" 0x1p30 "Ti" 0x1p40 -}}
{{- $unit := regexFind "[A-Za-z]*$" (toString .) -}}
{{- mulf (toString . | trimSuffix $unit) (get $factors $unit) | ceil | int64 -}}
{{- end }}
