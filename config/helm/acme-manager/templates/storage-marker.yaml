{{- if eq .Values.storage.type "embedded" }}
# The pods record here that the cluster has data, so that they create no empty storage after the loss of all volumes.
# Like the volumes, the ConfigMap outlives the release.
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "acme-manager.metadata" (list . "-storage" "server") | nindent 2 }}
  annotations:
    helm.sh/resource-policy: keep
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
data:
  {{- /* Always rendered: a patch that removes the last key would remove the pods' keys too. */}}
  start-empty: {{ quote (.Values.storage.startEmpty | default "") }}
{{- end }}
