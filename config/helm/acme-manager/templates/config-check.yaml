{{/* Before an upgrade changes any object, a Job checks the new configuration, flags and mounts with the new image. */}}
{{- define "acme-manager.configCheckHook" -}}
helm.sh/hook: pre-upgrade
helm.sh/hook-weight: {{ quote . }}
helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
{{- end }}
{{- if and (include "acme-manager.isOn" (.Values.configCheck).enabled) (not (include "acme-manager.pendingObjects" .)) }}
{{- $account := include "acme-manager.serviceAccountName" . }}
{{- $hash := include "acme-manager.valuesHash" . }}
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "acme-manager.metadata" (list . "-check" "config-check") | nindent 2 }}
  annotations:
    {{- include "acme-manager.configCheckHook" 1 | nindent 4 }}
data:
  {{- include "acme-manager.configFiles" . | nindent 2 }}
---
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "acme-manager.metadata" (list . (print "-check-" $hash) "config-check") | nindent 2 }}
  annotations:
    {{- include "acme-manager.configCheckHook" 2 | nindent 4 }}
    helm.sh/hook-output-log-policy: hook-failed
spec:
  backoffLimit: 0
  # Ends a Job whose image or Secret does not exist.
  activeDeadlineSeconds: 600
  ttlSecondsAfterFinished: 3600
  template:
    metadata:
      {{- include "acme-manager.jobPodMetadata" (list . "config-check") | nindent 6 }}
    spec:
      {{- /* The chart's own account is missing if this upgrade renames it, and in the first sync of Argo CD. */}}
      {{- if or (not .Values.serviceAccount.create) (lookup "v1" "ServiceAccount" .Release.Namespace $account) }}
      serviceAccountName: {{ $account }}
      {{- end }}
      automountServiceAccountToken: {{ include "acme-manager.usesVaultKubernetesLogin" . }}
      {{- include "acme-manager.jobPodSettings" . | nindent 6 }}
      {{- include "acme-manager.optionalFields" (list 6 (pick .Values "initContainers")) }}
      containers:
        - name: config-check
          {{- include "acme-manager.hookContainerSettings" . | nindent 10 }}
          args:
            - --config-check
            {{- if not (.Values.configCheck).strict }}
            - --config-check.lenient
            {{- end }}
            - --ring.instance-id={{ include "acme-manager.fullname" . }}-0
            {{- include "acme-manager.serverArgs" . | nindent 12 }}
          {{- include "acme-manager.environment" . | nindent 10 }}
          terminationMessagePolicy: FallbackToLogsOnError
          volumeMounts:
            {{- include "acme-manager.volumeMounts" . | nindent 12 }}
      volumes:
        {{- include "acme-manager.volumes" (list . "-check") | nindent 8 }}
        - {name: data, emptyDir: {}}
{{- end }}
