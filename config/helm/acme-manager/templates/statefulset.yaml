{{- $embedded := eq .Values.storage.type "embedded" -}}
{{- $name := include "acme-manager.fullname" . -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "acme-manager.metadata" (list . "" "server") | nindent 2 }}
  {{- include "acme-manager.optionalFields" (list 2 (dict "annotations" .Values.statefulSetAnnotations)) }}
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
    metadata:
      labels:
        {{- include "acme-manager.podLabels" (list . "server" .Values.podLabels) | nindent 8 }}
      annotations:
        # Some settings need a restart, so every change of the configuration starts a rolling update.
        checksum/config: {{ list (include "acme-manager.config" .) .Values.files | toJson | sha256sum | quote }}
        {{- with .Values.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      serviceAccountName: {{ include "acme-manager.serviceAccountName" . }}
      automountServiceAccountToken: {{ or $embedded (include "acme-manager.usesVaultKubernetesLogin" .) }}
      terminationGracePeriodSeconds: 75
      {{- include "acme-manager.podSettings" . | nindent 6 }}
      {{- with .Values.topologySpreadConstraints }}
      topologySpreadConstraints:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      affinity:
        {{- with .Values.affinity }}
        {{- toYaml . | nindent 8 }}
        {{- else }}
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels:
                    {{- include "acme-manager.selectorLabels" (list . "server") | nindent 20 }}
        {{- end }}
      {{- include "acme-manager.optionalFields" (list 6 (pick .Values "initContainers")) }}
      containers:
        - name: server
          {{- include "acme-manager.containerSettings" . | nindent 10 }}
          args:
            - -ring.instance-id=$(POD_NAME)
            {{- include "acme-manager.serverArgs" . | nindent 12 }}
          {{- include "acme-manager.environment" . | nindent 10 }}
          ports:
            - {name: https, containerPort: {{ include "acme-manager.httpsPort" . }}}
            {{- if .Values.acmeServer.enabled }}
            - {name: acme, containerPort: {{ include "acme-manager.acmePort" . }}}
            {{- end }}
            - {name: ring, containerPort: 7946, protocol: TCP}
            - {name: ring-udp, containerPort: 7946, protocol: UDP}
            {{- if $embedded }}
            - {name: storage, containerPort: 8200}
            - {name: storage-raft, containerPort: 8201}
            {{- end }}
          {{- range $probe := list "startupProbe" "livenessProbe" "readinessProbe" }}
          {{ $probe }}:
            {{- include "acme-manager.withDefaults" (list (print "acme-manager." $probe) (index $.Values $probe)) | nindent 12 }}
          {{- end }}
          volumeMounts:
            {{- include "acme-manager.volumeMounts" . | nindent 12 }}
        {{- with .Values.extraContainers }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      volumes:
        {{- include "acme-manager.volumes" (list . "-config") | nindent 8 }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
        {{- include "acme-manager.optionalFields" (list 8 (pick .Values.persistence "labels" "annotations")) }}
      spec:
        {{- include "acme-manager.dataClaimSpec" . | nindent 8 }}
