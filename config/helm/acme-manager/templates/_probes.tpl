{{- define "acme-manager.startupProbe" -}}
httpGet: {path: /health, port: https, scheme: HTTPS}
periodSeconds: 2
timeoutSeconds: 5
failureThreshold: 150
{{- end }}

{{- define "acme-manager.livenessProbe" -}}
httpGet: {path: /health, port: https, scheme: HTTPS}
timeoutSeconds: 5
failureThreshold: 6
{{- end }}

{{/* Holds a rolling update or a drain until this node counts towards the quorum again. */}}
{{- define "acme-manager.readinessProbe" -}}
httpGet: {path: /ready/rollout, port: https, scheme: HTTPS}
periodSeconds: 2
timeoutSeconds: 3
failureThreshold: 5
{{- end }}
