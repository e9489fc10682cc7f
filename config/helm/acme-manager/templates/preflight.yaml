{{- /* Before any object changes, a Job compares the new values with the cluster, and runs the trial pod. */ -}}
{{- if include "acme-manager.isOn" (.Values.configCheck).enabled }}
{{- $name := include "acme-manager.fullname" . }}
{{- $account := include "acme-manager.preflightAccount" . }}
{{- $pod := include "acme-manager.preflightPod" . }}
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "acme-manager.preflightMetadata" (list . "-preflight" -7) | nindent 2 }}
data:
  plan.json: {{ include "acme-manager.preflightPlan" . | fromYaml | toJson | quote }}
  {{- (.Files.Glob "files/preflight/*.py").AsConfig | nindent 2 }}
{{- if ne $account .Values.serviceAccount.name }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "acme-manager.preflightMetadata" (list . "-preflight" -7) | nindent 2 }}
{{- end }}
{{- if include "acme-manager.hasPreflightRole" . }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  {{- include "acme-manager.preflightMetadata" (list . "-preflight" -7) | nindent 2 }}
rules:
  # The Job can't read Secrets, and can start no other pod than the trial pod.
  - {apiGroups: [""], resources: [events, persistentvolumeclaims, pods], verbs: [list]}
  - {apiGroups: [""], resources: [configmaps], resourceNames: [{{ $name }}-config, {{ $name }}-storage], verbs: [get]}
  - {apiGroups: [apps], resources: [statefulsets], verbs: [list]}
  - {apiGroups: [apps], resources: [replicasets], resourceNames: [{{ $name }}-trial], verbs: [get]}
  - {apiGroups: [apps], resources: [replicasets/scale], resourceNames: [{{ $name }}-trial], verbs: [patch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  {{- include "acme-manager.preflightMetadata" (list . "-preflight" -6) | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}-preflight}
subjects:
  - {kind: ServiceAccount, name: {{ $account }}, namespace: {{ quote .Release.Namespace }}}
{{- end }}
---
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "acme-manager.preflightMetadata" (list . (print "-preflight-" (sha256sum $pod | trunc 6)) -5) | nindent 2 }}
    helm.sh/hook-output-log-policy: hook-failed
spec:
  backoffLimit: 0
  activeDeadlineSeconds: 900
  ttlSecondsAfterFinished: 3600
  template:
    {{- $pod | nindent 4 }}
{{- end }}
