{{- /* `helm test` checks that the Service leads to a node that has joined the cluster and can use its storage. */ -}}
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "acme-manager.metadata" (list . (print "-test-" (include "acme-manager.valuesHash" .)) "test") | nindent 2 }}
  annotations:
    helm.sh/hook: test
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 2
  activeDeadlineSeconds: 600
  ttlSecondsAfterFinished: 3600
  template:
    metadata:
      {{- include "acme-manager.jobPodMetadata" (list . "test") | nindent 6 }}
    spec:
      automountServiceAccountToken: false
      {{- include "acme-manager.jobPodSettings" . | nindent 6 }}
      containers:
        - name: test
          {{- include "acme-manager.hookContainerSettings" . | nindent 10 }}
          args:
            - --health
            - --health.rollout
            - --server.listen-address={{ include "acme-manager.serviceHost" . }}.{{ .Values.clusterDomain }}:{{ .Values.service.port }}
