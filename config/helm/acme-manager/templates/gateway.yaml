{{/* The routes spell out the API server's defaults, which Argo CD would otherwise report as a difference. */}}
{{- define "acme-manager.parentRefs" -}}
{{- $references := list -}}
{{- range . -}}
{{- $references = append $references (mergeOverwrite (dict "group" "gateway.networking.k8s.io" "kind" "Gateway") .) -}}
{{- end -}}
{{- toYaml $references -}}
{{- end }}
{{- $service := include "acme-manager.fullname" . -}}
{{- $gateway := .Values.gateway -}}
{{- if $gateway.enabled }}
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata:
  {{- include "acme-manager.metadata" (list . "" "server") | nindent 2 }}
spec:
  parentRefs:
    {{- include "acme-manager.parentRefs" $gateway.parentRefs | nindent 4 }}
  hostnames: [{{ quote $gateway.host }}]
  rules:
    - matches:
        - path: {type: PathPrefix, value: /}
      backendRefs:
        - {group: "", kind: Service, name: {{ $service }}, port: {{ .Values.service.port }}, weight: 1}
      # No timeout: an order can take minutes, and the web UI's event streams stay open.
      timeouts: {request: 0s}
---
apiVersion: gateway.networking.k8s.io/v1
kind: BackendTLSPolicy
metadata:
  {{- include "acme-manager.metadata" (list . "" "server") | nindent 2 }}
spec:
  targetRefs:
    - {group: "", kind: Service, name: {{ $service }}, sectionName: https}
  validation:
    hostname: {{ include "acme-manager.serviceHost" . }}
    caCertificateRefs:
      - {group: "", kind: ConfigMap, name: {{ $service }}-ca}
{{- end }}
{{- if $gateway.http01.enabled }}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata:
  {{- include "acme-manager.metadata" (list . "-http-01" "server") | nindent 2 }}
spec:
  parentRefs:
    {{- include "acme-manager.parentRefs" $gateway.http01.parentRefs | nindent 4 }}
  {{- with $gateway.http01.hosts }}
  hostnames:
    {{- toYaml . | nindent 4 }}
  {{- end }}
  rules:
    - matches:
        - path: {type: PathPrefix, value: /.well-known/acme-challenge/}
      backendRefs:
        - {group: "", kind: Service, name: {{ $service }}, port: {{ include "acme-manager.http01Port" . }}, weight: 1}
{{- end }}
