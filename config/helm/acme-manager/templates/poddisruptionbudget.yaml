{{- if .Values.podDisruptionBudget.enabled }}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- include "acme-manager.metadata" (list . "" "server") | nindent 2 }}
spec:
  maxUnavailable: {{ dig "maxUnavailable" 1 .Values.podDisruptionBudget }}
  selector:
    matchLabels:
      {{- include "acme-manager.selectorLabels" (list . "server") | nindent 6 }}
{{- end }}
