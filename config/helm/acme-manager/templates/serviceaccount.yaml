{{- $name := include "acme-manager.fullname" . -}}
{{- if .Values.serviceAccount.create }}
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- $metadata := include "acme-manager.metadata" (list . "" "server") | fromYaml }}
  {{- set $metadata "name" (include "acme-manager.serviceAccountName" .) | toYaml | nindent 2 }}
  {{- with .Values.serviceAccount.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
{{- end }}
{{- if and (eq .Values.storage.type "embedded") (include "acme-manager.isOn" (.Values.rbac).create) }}
---
# The members of embedded storage follow from the StatefulSet's number of replicas.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  {{- include "acme-manager.metadata" (list . "" "server") | nindent 2 }}
rules:
  - {apiGroups: [apps], resources: [statefulsets], resourceNames: [{{ $name }}], verbs: [get]}
  # The pods record in this ConfigMap that the cluster has data.
  - {apiGroups: [""], resources: [configmaps], resourceNames: [{{ $name }}-storage], verbs: [get, patch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  {{- include "acme-manager.metadata" (list . "" "server") | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}}
subjects:
  - {kind: ServiceAccount, name: {{ include "acme-manager.serviceAccountName" . }}, namespace: {{ quote .Release.Namespace }}}
{{- end }}
