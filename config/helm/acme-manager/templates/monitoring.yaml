{{- $name := include "acme-manager.fullname" . -}}
{{- $monitoring := .Values.monitoring -}}
{{- if $monitoring.serviceMonitor.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  {{- include "acme-manager.metadata" (list . "" "server" $monitoring.serviceMonitor.labels) | nindent 2 }}
spec:
  selector:
    matchLabels:
      {{- include "acme-manager.selectorLabels" (list . "server") | nindent 6 }}
  endpoints:
    - port: https
      scheme: https
      interval: {{ $monitoring.serviceMonitor.interval }}
      {{- with include "acme-manager.metricsSecretName" . }}
      authorization:
        credentials: {name: {{ . }}, key: api-key}
      {{- end }}
      tlsConfig:
        serverName: {{ include "acme-manager.serviceHost" . }}
        ca:
          configMap: {name: {{ $name }}-ca, key: ca.crt}
      # The alert rules expect one job for each cluster, with a name that begins with acme-manager.
      relabelings:
        - {action: replace, targetLabel: job, replacement: acme-manager/{{ .Release.Namespace }}/{{ $name }}}
{{- end }}
{{- if $monitoring.prometheusRule.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  {{- include "acme-manager.metadata" (list . "" "server" $monitoring.prometheusRule.labels) | nindent 2 }}
spec:
  {{- .Files.Get "files/alerts.yml" | nindent 2 }}
{{- end }}
{{- if $monitoring.dashboard.enabled }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "acme-manager.metadata" (list . "-dashboard" "server" $monitoring.dashboard.labels) | nindent 2 }}
data:
  acme-manager.json: |
    {{- .Files.Get "files/dashboard.json" | nindent 4 }}
{{- end }}
