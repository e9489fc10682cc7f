{{- if and .Values.backup.enabled (not .Values.restore.enabled) }}
apiVersion: batch/v1
kind: CronJob
metadata:
  {{- include "acme-manager.metadata" (list . "-backup" "backup") | nindent 2 }}
spec:
  schedule: {{ .Values.backup.schedule | quote }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 3
      # Otherwise a Job that can't mount its volume would block all later backups.
      activeDeadlineSeconds: 7200
      template:
        metadata:
          {{- include "acme-manager.jobPodMetadata" (list . "backup") | nindent 10 }}
        spec:
          serviceAccountName: {{ include "acme-manager.serviceAccountName" . }}
          automountServiceAccountToken: {{ include "acme-manager.usesVaultKubernetesLogin" . }}
          {{- include "acme-manager.jobPodSettings" . | nindent 10 }}
          {{- include "acme-manager.optionalFields" (list 10 (pick .Values "initContainers")) }}
          containers:
            - name: backup
              {{- include "acme-manager.containerSettings" . | nindent 14 }}
              args:
                - backup
                - /backups
                - --backup.interval={{ .Values.backup.interval }}
                - --backup.keep={{ .Values.backup.keep }}
                {{- range .Values.backup.previousClusters }}
                - --backup.previous-cluster={{ . }}
                {{- end }}
                {{- range .Values.backup.recipients }}
                - {{ printf "--backup.recipient=%s" . | quote }}
                {{- end }}
                {{- if eq .Values.storage.type "embedded" }}
                - --backup.from={{ include "acme-manager.ringHost" . }}
                {{- end }}
              {{- include "acme-manager.environment" . | nindent 14 }}
              volumeMounts:
                {{- include "acme-manager.volumeMounts" . | nindent 16 }}
                - {name: backups, mountPath: /backups}
          volumes:
            {{- include "acme-manager.volumes" (list . "-config") | nindent 12 }}
            - {name: data, emptyDir: {}}
            - {name: backups, persistentVolumeClaim: {claimName: {{ quote .Values.backup.existingClaim }}}}
{{- end }}
