{{/* The pods' ports follow the server's listen addresses, which `extraArgs` and `config` can change. */}}

{{- define "acme-manager.httpsPort" -}}
{{- $arguments := .Values.extraArgs | default list | join " " -}}
{{- $flags := regexFindAll `-server\.listen-address[= ]\S+` $arguments -1 -}}
{{- include "acme-manager.listenPort" (list . (last $flags) 8989) -}}
{{- end }}

{{- define "acme-manager.acmePort" -}}
{{- include "acme-manager.listenPort" (list . ((.Values.config).acme_server).listen_address 8443) -}}
{{- end }}

{{/*
Takes a list of the root context, a text that may end with ":PORT", and the default port.
Pods with a sidecar keep the default port, where the sidecar may be a proxy that requests must not bypass.
*/}}
{{- define "acme-manager.listenPort" -}}
{{- $port := index . 1 | toString | regexFind ":[0-9]+$" | trimPrefix ":" | atoi -}}
{{- if and $port (not (first .).Values.extraContainers) -}}
{{- $port -}}
{{- else -}}
{{- last . -}}
{{- end -}}
{{- end }}
