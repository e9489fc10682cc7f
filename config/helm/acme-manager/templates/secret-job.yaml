{{/*
A Job generates the secrets inside the cluster. A template could keep them only with `lookup`, which finds nothing under
`helm template` and Argo CD: every sync would replace the storage secret, and make the stored data unreadable.
*/}}
{{- define "acme-manager.secretJobMetadata" -}}
{{ include "acme-manager.metadata" (list (first .) "-setup" "setup") }}
annotations:
  helm.sh/hook: pre-install,pre-upgrade
  helm.sh/hook-weight: {{ last . | quote }}
  helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
{{- end }}
{{- if not .Values.existingSecret }}
{{- $name := include "acme-manager.fullname" . }}
{{- $secret := include "acme-manager.secretName" . }}
{{- $metricsSecret := include "acme-manager.generatedMetricsSecretName" . }}
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "acme-manager.secretJobMetadata" (list . -3) | nindent 2 }}
{{- if include "acme-manager.isOn" (.Values.rbac).create }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  {{- include "acme-manager.secretJobMetadata" (list . -2) | nindent 2 }}
rules:
  # The Job can't change an existing Secret. Kubernetes can't restrict "create" to a name.
  - {apiGroups: [""], resources: [secrets, configmaps], verbs: [create]}
  - {apiGroups: [""], resources: [secrets], resourceNames: [{{ $secret }}{{ with $metricsSecret }}, {{ . }}{{ end }}], verbs: [get]}
  - {apiGroups: [""], resources: [configmaps], resourceNames: [{{ $name }}-ca], verbs: [get, update]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  {{- include "acme-manager.secretJobMetadata" (list . -1) | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}-setup}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}-setup, namespace: {{ quote .Release.Namespace }}}
{{- end }}
---
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "acme-manager.secretJobMetadata" (list . 0) | nindent 2 }}
spec:
  backoffLimit: 2
  # Otherwise a Job that can't pull its image would never end, and never be deleted.
  activeDeadlineSeconds: 900
  ttlSecondsAfterFinished: 600
  template:
    metadata:
      {{- include "acme-manager.jobPodMetadata" (list . "setup") | nindent 6 }}
    spec:
      serviceAccountName: {{ $name }}-setup
      {{- include "acme-manager.jobPodSettings" . | nindent 6 }}
      containers:
        - name: setup
          {{- include "acme-manager.hookContainerSettings" . | nindent 10 }}
          args: [kubernetes-secret, {{ $secret }}, {{ $name }}-ca{{ with $metricsSecret }}, --metrics-secret={{ . }}{{ end }}]
{{- end }}
