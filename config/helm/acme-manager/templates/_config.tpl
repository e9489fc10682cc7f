{{/* The server's config.yml. It only refers to secrets, and omits replicaCount so that scaling restarts no pod. */}}
{{- define "acme-manager.config" -}}
{{- $config := mergeOverwrite (include "acme-manager.generatedConfig" . | fromYaml) (.Values.config | default dict | deepCopy) -}}
{{- range $name, $plugin := .Values.plugins -}}
{{- $entry := dict "name" $name "path" (printf "/etc/acme-manager/plugin-%s" $name) "checksum" (sha256sum $plugin.script) -}}
{{- $entries := append ($config.common.plugins | default list) (merge $entry (omit $plugin "script")) -}}
{{- $_ := set $config.common "plugins" $entries -}}
{{- end -}}
{{- if include "acme-manager.metricsSecretName" . -}}
{{- $key := dict "hash" (dict "from_file" "/etc/acme-manager/secrets/metrics-key-hash") "purpose" "Prometheus" "read_only" true -}}
{{- $_ := set $config.common "api_keys" (append ($config.common.api_keys | default list) $key) -}}
{{- end -}}
{{- toYaml $config -}}
{{- end }}

{{/* The data of the ConfigMap for /etc/acme-manager. JSON strings keep every byte of a file, and so its checksum. */}}
{{- define "acme-manager.configFiles" -}}
config.yml: |
  {{- include "acme-manager.config" . | nindent 2 }}
{{- range $name, $content := .Values.files }}
{{ quote $name }}: {{ toRawJson $content }}
{{- end }}
{{- range $name, $plugin := .Values.plugins }}
plugin-{{ $name }}: {{ toRawJson $plugin.script }}
{{- end }}
{{- end }}

{{- define "acme-manager.generatedConfig" -}}
{{- $issuers := .Values.issuers | default dict | deepCopy -}}
{{- if and .Values.privateCA.enabled (eq .Values.storage.type "embedded") -}}
{{- $issuers = mergeOverwrite (include "acme-manager.privateIssuers" . | fromYaml) $issuers -}}
{{- end -}}
common:
  api_key_hash: {from_file: /etc/acme-manager/secrets/api-key-hash}
  ring_keys: {from_file: /etc/acme-manager/secrets/ring-keys}
  rootpath_certificate: /var/lib/acme-manager/certificates
tls:
  secret: {from_file: /etc/acme-manager/secrets/tls-secret}
issuer: {{ toJson $issuers }}
storage:
  {{- if eq .Values.storage.type "embedded" }}
  embedded:
    secret_file: /etc/acme-manager/secrets/storage-secret
    kubernetes:
      service: {{ include "acme-manager.ringHost" . }}
  {{- else }}
  {{- with .Values.storage.vault }}
  vault:
    url: {{ .url | quote }}
    secret_engine: {{ .secretEngine | quote }}
    certificate_prefix: {{ .certificatePrefix | quote }}
    token_prefix: {{ .tokenPrefix | quote }}
    {{- if eq (empty .kubernetesRole) (empty .appRoleSecret) }}
    {{- fail "Vault needs one login method: set either storage.vault.kubernetesRole or storage.vault.appRoleSecret" }}
    {{- else if .kubernetesRole }}
    kubernetes_role: {{ .kubernetesRole | quote }}
    {{- else }}
    role_id: {from_file: /etc/acme-manager/secrets/vault-role-id}
    secret_id: {from_file: /etc/acme-manager/secrets/vault-secret-id}
    {{- end }}
  {{- end }}
  {{- end }}
{{- if .Values.acmeServer.enabled }}
acme_server:
  url: {{ .Values.acmeServer.url | quote }}
  issuer: {{ .Values.acmeServer.issuer | quote }}
  listen_address: ":8443"
{{- end }}
{{- with include "acme-manager.externalUrl" . }}
ui:
  external_url: {{ . | quote }}
{{- end }}
{{- end }}

{{/* During a rolling upgrade, older pods reload this file. Without `restricted`, they would open the CA to all tokens. */}}
{{- define "acme-manager.privateIssuers" -}}
private-server: {type: vault-pki, role: servers, description: Private CA for servers, restricted: true}
private-client: {type: vault-pki, role: clients, description: Private CA for clients, restricted: true}
{{- end }}
