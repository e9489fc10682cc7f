{{/* The settings that all pods share. */}}
{{- define "acme-manager.podSettings" -}}
enableServiceLinks: false
{{- $securityContext := .Values.podSecurityContext | default dict }}
{{- if .Values.openshift }}
{{- $securityContext = omit $securityContext "runAsUser" "runAsGroup" "fsGroup" }}
{{- end }}
securityContext:
  {{- toYaml $securityContext | nindent 2 }}
dnsConfig:
  {{- include "acme-manager.withDefaults" (list "acme-manager.dnsConfig" .Values.dnsConfig) | nindent 2 }}
{{- $pullSecrets := .Values.imagePullSecrets | default list }}
{{- range (.Values.global).imagePullSecrets }}
{{- $pullSecrets = append $pullSecrets (ternary (dict "name" .) . (kindIs "string" .)) }}
{{- end }}
{{- $fields := pick .Values "dnsPolicy" "hostAliases" "priorityClassName" "nodeSelector" "tolerations" }}
{{- include "acme-manager.optionalFields" (list 0 (set $fields "imagePullSecrets" (uniq $pullSecrets))) }}
{{- end }}

{{/* Without this option, a CA's name is first looked up in the cluster's search domains, where a wildcard could answer. */}}
{{- define "acme-manager.dnsConfig" -}}
options: [{name: ndots, value: "2"}]
{{- end }}

{{/* The metadata of a Job's pods. Takes a list of the root context and the component. */}}
{{- define "acme-manager.jobPodMetadata" -}}
{{- $jobs := (first .).Values.jobs | default dict -}}
labels:
  {{- include "acme-manager.podLabels" (append . $jobs.podLabels) | nindent 2 }}
{{- include "acme-manager.optionalFields" (list 0 (dict "annotations" $jobs.podAnnotations)) }}
{{- end }}

{{- define "acme-manager.jobPodSettings" -}}
restartPolicy: Never
{{ include "acme-manager.podSettings" . }}
{{- include "acme-manager.optionalFields" (list 0 (dict "affinity" (.Values.jobs).affinity)) }}
{{- end }}

{{/* The settings of the containers that handle the data. */}}
{{- define "acme-manager.containerSettings" -}}
{{ include "acme-manager.containerSettingsWithResources" (list . .Values.resources) }}
{{- end }}

{{/* The settings of the containers of hook Jobs, whose needs don't grow with the data. */}}
{{- define "acme-manager.hookContainerSettings" -}}
{{ include "acme-manager.containerSettingsWithResources" (list . (include "acme-manager.hookResources" . | fromJson)) }}
{{- end }}

{{- define "acme-manager.hookResources" -}}
{{ (.Values.jobs).resources | default .Values.resources | default dict | toJson }}
{{- end }}

{{/* Takes a list of the root context and the container's resources. */}}
{{- define "acme-manager.containerSettingsWithResources" -}}
{{- with first . -}}
image: {{ include "acme-manager.image" . | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
resources:
  {{- toYaml (last $) | nindent 2 }}
securityContext:
  {{- include "acme-manager.withDefaults" (list "acme-manager.securityContext" .Values.securityContext) | nindent 2 }}
{{- end }}
{{- end }}

{{- define "acme-manager.securityContext" -}}
allowPrivilegeEscalation: false
readOnlyRootFilesystem: true
capabilities: {drop: [ALL]}
{{- end }}

{{/* The server's flags, except for the node's name. */}}
{{- define "acme-manager.serverArgs" -}}
{{- $name := include "acme-manager.fullname" . -}}
{{- $host := include "acme-manager.serviceHost" . -}}
- --config-path=/etc/acme-manager/config.yml
- --ring.instance-addr=$(POD_IP)
- --ring.join-members={{ include "acme-manager.ringHost" . }}:7946
- --server.self-signed-names={{ $name }},{{ $name }}.{{ .Release.Namespace }},{{ $host }},{{ $host }}.{{ .Values.clusterDomain }}
# Requests keep arriving for a moment after Kubernetes has told a pod to stop.
- --server.shutdown-delay=5s
{{- if and .Values.storage.startEmpty (eq .Values.storage.type "vault") }}
- --storage.start-empty={{ .Values.storage.startEmpty }}
{{- end }}
{{- with .Values.extraArgs }}
{{ toYaml . }}
{{- end }}
{{- end }}

{{/* The environment of a container that loads config.yml. */}}
{{- define "acme-manager.environment" -}}
env:
  - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
  - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
  {{- with .Values.env }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
{{- with .Values.envFrom }}
envFrom:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}

{{/* The mounts of a container that loads config.yml. Each pod defines the volume "data" itself. */}}
{{- define "acme-manager.volumeMounts" -}}
- {name: config, mountPath: /etc/acme-manager, readOnly: true}
- {name: data, mountPath: /var/lib/acme-manager}
- {name: tmp, mountPath: /tmp}
{{- range $index, $name := .Values.mountedSecrets }}
- {name: secret-{{ $index }}, mountPath: /etc/secrets/{{ $name }}, readOnly: true}
{{- end }}
{{- with .Values.extraVolumeMounts }}
{{ toYaml . }}
{{- end }}
{{- end }}

{{/*
The volumes for these mounts. Takes a list of the root context and the suffix of the ConfigMap's name.
Pods get only the hash of the API key. Mode 288 is 0440, and mode 360 is 0550, which lets plugins run.
*/}}
{{- define "acme-manager.volumes" -}}
{{- with first . -}}
- name: config
  projected:
    defaultMode: 360
    sources:
      - configMap:
          name: {{ include "acme-manager.fullname" . }}{{ last $ }}
      - secret:
          name: {{ include "acme-manager.secretName" . }}
          items:
            - {key: api-key-hash, path: secrets/api-key-hash, mode: 288}
            - {key: ring-keys, path: secrets/ring-keys, mode: 288}
            - {key: tls-secret, path: secrets/tls-secret, mode: 288}
            {{- if eq .Values.storage.type "embedded" }}
            - {key: storage-secret, path: secrets/storage-secret, mode: 288}
            {{- end }}
      {{- if eq .Values.storage.type "embedded" }}
      - secret:
          name: {{ include "acme-manager.secretName" . }}
          optional: true
          items:
            - {key: previous-storage-secret, path: secrets/previous-storage-secret, mode: 288}
      {{- else if .Values.storage.vault.appRoleSecret }}
      - secret:
          name: {{ .Values.storage.vault.appRoleSecret }}
          items:
            - {key: role-id, path: secrets/vault-role-id, mode: 288}
            - {key: secret-id, path: secrets/vault-secret-id, mode: 288}
      {{- end }}
      {{- with include "acme-manager.metricsSecretName" . }}
      {{- /* Optional, because the trial pod starts before the setup Job. */}}
      - secret:
          name: {{ . }}
          optional: true
          items:
            - {key: api-key-hash, path: secrets/metrics-key-hash, mode: 288}
      {{- end }}
- {name: tmp, emptyDir: {}}
{{- range $index, $name := .Values.mountedSecrets }}
- {name: secret-{{ $index }}, secret: {secretName: {{ quote $name }}, defaultMode: 288}}
{{- end }}
{{- with .Values.extraVolumes }}
{{ toYaml . }}
{{- end }}
{{- end }}
{{- end }}

{{/* "true" if pods log in to Vault with their service account token, otherwise "false". */}}
{{- define "acme-manager.usesVaultKubernetesLogin" -}}
{{ and (eq .Values.storage.type "vault") (not (empty .Values.storage.vault.kubernetesRole)) }}
{{- end }}

{{/* The specification of a node's volume claim. */}}
{{- define "acme-manager.dataClaimSpec" -}}
accessModes: [ReadWriteOnce]
{{- with .Values.persistence.storageClass }}
storageClassName: {{ ternary "" . (eq . "-") | quote }}
{{- end }}
resources:
  requests:
    storage: {{ .Values.persistence.size }}
{{- end }}
