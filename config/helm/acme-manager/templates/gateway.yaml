{{- $service := include "acme-manager.fullname" . -}}
{{- $gateway := .Values.gateway -}}
{{- if $gateway.enabled }}
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata:
  {{- include "acme-manager.metadata" (list . "" "server") | nindent 2 }}
spec:
  parentRefs:
    {{- toYaml $gateway.parentRefs | nindent 4 }}
  hostnames: [{{ quote $gateway.host }}]
  rules:
    - backendRefs:
        - {name: {{ $service }}, port: {{ .Values.service.port }}}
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
    {{- toYaml $gateway.http01.parentRefs | nindent 4 }}
  {{- with $gateway.http01.hosts }}
  hostnames:
    {{- toYaml . | nindent 4 }}
  {{- end }}
  rules:
    - matches:
        - path: {type: PathPrefix, value: /.well-known/acme-challenge/}
      backendRefs:
        - {name: {{ $service }}, port: 80}
{{- end }}
