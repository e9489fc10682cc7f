{{/* The settings that all pods share. */}}
{{- define "acme-manager.podSettings" -}}
enableServiceLinks: false
securityContext:
  {{- toYaml .Values.podSecurityContext | nindent 2 }}
{{- range $key := list "imagePullSecrets" "priorityClassName" "nodeSelector" "tolerations" }}
{{- with get $.Values $key }}
{{ toYaml (dict $key .) }}
{{- end }}
{{- end }}
{{- end }}

{{/* The settings that all containers share. */}}
{{- define "acme-manager.containerSettings" -}}
image: {{ include "acme-manager.image" . | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
resources:
  {{- toYaml .Values.resources | nindent 2 }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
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

{{/* The volumes for these mounts. Pods get only the hash of the API key. Mode 288 is 0440. */}}
{{- define "acme-manager.volumes" -}}
- name: config
  projected:
    defaultMode: 288
    sources:
      - configMap:
          name: {{ include "acme-manager.fullname" . }}-config
      - secret:
          name: {{ include "acme-manager.secretName" . }}
          items:
            - {key: api-key-hash, path: secrets/api-key-hash}
            - {key: ring-keys, path: secrets/ring-keys}
            - {key: tls-secret, path: secrets/tls-secret}
            {{- if eq .Values.storage.type "embedded" }}
            - {key: storage-secret, path: secrets/storage-secret}
            {{- end }}
      {{- if eq .Values.storage.type "embedded" }}
      - secret:
          name: {{ include "acme-manager.secretName" . }}
          optional: true
          items:
            - {key: previous-storage-secret, path: secrets/previous-storage-secret}
      {{- else if .Values.storage.vault.appRoleSecret }}
      - secret:
          name: {{ .Values.storage.vault.appRoleSecret }}
          items:
            - {key: role-id, path: secrets/vault-role-id}
            - {key: secret-id, path: secrets/vault-secret-id}
      {{- end }}
- {name: tmp, emptyDir: {}}
{{- range $index, $name := .Values.mountedSecrets }}
- {name: secret-{{ $index }}, secret: {secretName: {{ quote $name }}, defaultMode: 288}}
{{- end }}
{{- with .Values.extraVolumes }}
{{ toYaml . }}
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
storageClassName: {{ quote . }}
{{- end }}
resources:
  requests:
    storage: {{ .Values.persistence.size }}
{{- end }}
