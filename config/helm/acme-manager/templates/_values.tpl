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
