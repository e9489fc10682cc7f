{{/* The pod template of the nodes. */}}
{{- define "acme-manager.nodePod" -}}
{{- $embedded := eq .Values.storage.type "embedded" -}}
metadata:
  labels:
    {{- include "acme-manager.podLabels" (list . "server" .Values.podLabels) | nindent 4 }}
  annotations:
    # Some settings need a restart, so every change of the configuration starts a rolling update.
    checksum/config: {{ list (include "acme-manager.config" .) .Values.files | toJson | sha256sum | quote }}
    {{- with .Values.podAnnotations }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  serviceAccountName: {{ include "acme-manager.serviceAccountName" . }}
  automountServiceAccountToken: {{ or $embedded (include "acme-manager.usesVaultKubernetesLogin" .) }}
  terminationGracePeriodSeconds: 75
  {{- include "acme-manager.podSettings" . | nindent 2 }}
  {{- with .Values.topologySpreadConstraints }}
  topologySpreadConstraints:
    {{- range . }}
    - {{ omit . "labelSelector" | toYaml | indent 6 | trim }}
      labelSelector:
        {{- if kindIs "map" .labelSelector }}
        {{- toYaml .labelSelector | nindent 8 }}
        {{- else }}
        matchLabels:
          {{- include "acme-manager.selectorLabels" (list $ "server") | nindent 10 }}
        {{- end }}
    {{- end }}
  {{- end }}
  affinity:
    {{- with .Values.affinity }}
    {{- toYaml . | nindent 4 }}
    {{- else }}
    podAntiAffinity:
      preferredDuringSchedulingIgnoredDuringExecution:
        - weight: 100
          podAffinityTerm:
            topologyKey: kubernetes.io/hostname
            labelSelector:
              matchLabels:
                {{- include "acme-manager.selectorLabels" (list . "server") | nindent 16 }}
    {{- end }}
  {{- include "acme-manager.optionalFields" (list 2 (pick .Values "initContainers")) }}
  containers:
    - name: server
      {{- include "acme-manager.containerSettings" . | nindent 6 }}
      args:
        - --ring.instance-id=$(POD_NAME)
        {{- include "acme-manager.serverArgs" . | nindent 8 }}
      {{- include "acme-manager.environment" . | nindent 6 }}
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
        {{- include "acme-manager.withDefaults" (list (print "acme-manager." $probe) (index $.Values $probe)) | nindent 8 }}
      {{- end }}
      volumeMounts:
        {{- include "acme-manager.volumeMounts" . | nindent 8 }}
    {{- with .Values.extraContainers }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
  volumes:
    {{- include "acme-manager.volumes" (list . "-config") | nindent 4 }}
{{- end }}
