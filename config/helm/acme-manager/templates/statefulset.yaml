{{- $name := include "acme-manager.fullname" . -}}
{{- $annotations := .Values.statefulSetAnnotations | default dict | deepCopy -}}
{{- if include "acme-manager.trialName" . -}}
{{- /* The next upgrade needs no trial pod if this checksum stays the same. */ -}}
{{- $_ := set $annotations "checksum/trial" (include "acme-manager.trialPod" . | sha256sum) -}}
{{- end -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "acme-manager.metadata" (list . "" "server") | nindent 2 }}
  {{- include "acme-manager.optionalFields" (list 2 (dict "annotations" $annotations)) }}
spec:
  serviceName: {{ $name }}-ring
  replicas: {{ ternary 0 .Values.replicaCount .Values.restore.enabled }}
  # A node is ready only together with a majority of the nodes, so pods must not wait for each other.
  podManagementPolicy: Parallel
  minReadySeconds: 5
  {{- include "acme-manager.optionalFields" (list 2 (pick .Values "updateStrategy" "persistentVolumeClaimRetentionPolicy")) }}
  selector:
    matchLabels:
      {{- include "acme-manager.selectorLabels" (list . "server") | nindent 6 }}
  template:
    {{- include "acme-manager.nodePod" . | nindent 4 }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
        {{- include "acme-manager.optionalFields" (list 8 (pick .Values.persistence "labels" "annotations")) }}
      spec:
        {{- include "acme-manager.dataClaimSpec" . | nindent 8 }}
