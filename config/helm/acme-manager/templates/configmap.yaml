apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "acme-manager.metadata" (list . "-config" "server") | nindent 2 }}
data:
  config.yml: |
    {{- include "acme-manager.config" . | nindent 4 }}
  {{- with .Values.files }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
