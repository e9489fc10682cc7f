{{- if .Values.restore.enabled }}
{{- if not (or .Values.restore.existingClaim .Values.restore.file) }}
{{- fail "no backup to restore: set restore.existingClaim to the claim with the backups, or restore.file to a key of restore.keySecret" }}
{{- end }}
{{- $embedded := eq .Values.storage.type "embedded" }}
{{- $claim := printf "data-%s-0" (include "acme-manager.fullname" .) }}
{{- if $embedded }}
# The volume of the first pod. The StatefulSet uses this claim after the restore, so the claim must outlive the Job.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ $claim }}
  namespace: {{ quote .Release.Namespace }}
  labels:
    {{- include "acme-manager.podLabels" (list . "server" .Values.persistence.labels) | nindent 4 }}
  annotations:
    helm.sh/resource-policy: keep
    argocd.argoproj.io/sync-options: Prune=false
    argocd.argoproj.io/compare-options: IgnoreExtraneous
    {{- with .Values.persistence.annotations }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  {{- include "acme-manager.dataClaimSpec" . | nindent 2 }}
---
{{- end }}
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "acme-manager.metadata" (list . "-restore" "restore") | nindent 2 }}
spec:
  backoffLimit: 0
  template:
    metadata:
      {{- include "acme-manager.jobPodMetadata" (list . "restore") | nindent 6 }}
    spec:
      serviceAccountName: {{ include "acme-manager.serviceAccountName" . }}
      automountServiceAccountToken: {{ include "acme-manager.usesVaultKubernetesLogin" . }}
      {{- include "acme-manager.jobPodSettings" . | nindent 6 }}
      {{- include "acme-manager.optionalFields" (list 6 (pick .Values "initContainers")) }}
      containers:
        - name: restore
          {{- include "acme-manager.containerSettings" . | nindent 10 }}
          args:
            - restore
            - {{ printf "%s/%s" (ternary "/restore" "/backups" (empty .Values.restore.existingClaim)) .Values.restore.file | quote }}
            - --backup.identity-file=/restore/backup-key.txt
          {{- include "acme-manager.environment" . | nindent 10 }}
          volumeMounts:
            {{- include "acme-manager.volumeMounts" . | nindent 12 }}
            - {name: restore, mountPath: /restore, readOnly: true}
            {{- if .Values.restore.existingClaim }}
            - {name: backups, mountPath: /backups, readOnly: true}
            {{- end }}
      volumes:
        {{- include "acme-manager.volumes" (list . "-config") | nindent 8 }}
        {{- if $embedded }}
        - {name: data, persistentVolumeClaim: {claimName: {{ $claim }}}}
        {{- else }}
        - {name: data, emptyDir: {}}
        {{- end }}
        - {name: restore, secret: {secretName: {{ quote .Values.restore.keySecret }}, defaultMode: 288}}
        {{- with .Values.restore.existingClaim }}
        - {name: backups, persistentVolumeClaim: {claimName: {{ quote . }}}}
        {{- end }}
{{- end }}
