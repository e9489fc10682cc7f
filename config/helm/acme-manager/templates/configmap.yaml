apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "acme-manager.metadata" (list . "-config" "server") | nindent 2 }}
data:
  {{- include "acme-manager.configFiles" . | nindent 2 }}
