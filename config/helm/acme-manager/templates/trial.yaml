{{/*
The trial pod has the nodes' pod template, but is no part of their cluster. Its server has temporary storage, other keys,
no issuers and no valid API key. The preflight Job scales the ReplicaSet up and down.
*/}}
{{- define "acme-manager.trialConfig" -}}
common:
  api_key_hash: {{ repeat 64 "f" }}
  ring_keys: {from_file: /etc/acme-manager/secrets/tls-secret}
  rootpath_certificate: /var/lib/acme-manager/certificates
tls: {{ omit ((include "acme-manager.config" . | fromYaml).tls | default dict) "names" "issuer" | toJson }}
issuer: {}
storage:
  {{- if eq .Values.storage.type "embedded" }}
  embedded: {secret_file: /etc/acme-manager/secrets/tls-secret, path: /var/lib/acme-manager/trial}
  {{- else }}
  {{- /* Nothing listens there. With the real Vault, this server would compete with the nodes for the leadership. */}}
  vault: {url: "http://127.0.0.1:1", secret_engine: trial, certificate_prefix: trial, role_id: trial, secret_id: trial}
  {{- end }}
{{- end }}

{{/*
The dry run of a backup logs in to the real Vault, and fails if Vault has no data. It writes and encrypts nothing, so any
recipient will do. The login would use up a wrapped secret ID.
*/}}
{{- define "acme-manager.vaultCheck" -}}
name: vault-check
{{ include "acme-manager.containerSettings" . }}
args: [backup, /tmp, --dry-run, --backup.recipient=age1w08zxqs27uvsxjumfsr0r32xefaa5thm2hkm7sd4xh9s6wydj5tsldnfd9]
{{ include "acme-manager.environment" . }}
terminationMessagePolicy: FallbackToLogsOnError
volumeMounts:
  {{- include "acme-manager.volumeMounts" . | nindent 2 }}
{{- end }}

{{- define "acme-manager.trialPod" -}}
{{- $template := include "acme-manager.nodePod" . | fromYaml -}}
{{- $_ := set $template.metadata.labels "app.kubernetes.io/component" "trial" -}}
{{- $_ := set $template.metadata.annotations "checksum/config" (include "acme-manager.trialConfig" . | sha256sum) -}}

{{- $pod := $template.spec -}}
{{- /* Nothing sets this condition, so no Service sends requests to the pod. */ -}}
{{- $_ := set $pod "readinessGates" (list (dict "conditionType" "acme-manager/never-ready")) -}}
{{- $_ := set $pod "terminationGracePeriodSeconds" 1 -}}
{{- /* A node's new pod takes the place of its old pod, whereas the trial pod runs beside all nodes. */ -}}
{{- $_ := unset $pod.affinity "podAntiAffinity" -}}
{{- $volumes := include "acme-manager.volumes" (list . "-trial") | fromYamlArray -}}
{{- $_ := set $pod "volumes" (append $volumes (dict "name" "data" "emptyDir" dict)) -}}

{{- $server := first $pod.containers -}}
{{- $_ := set $server "terminationMessagePolicy" "FallbackToLogsOnError" -}}
{{- if eq .Values.storage.type "vault" -}}
  {{- $_ := set $server.readinessProbe.httpGet "path" "/health" -}}
  {{- $vault := (include "acme-manager.config" . | fromYaml).storage.vault -}}
  {{- $_ := set $template.metadata.annotations "checksum/vault" (toJson $vault | sha256sum) -}}
  {{- if not $vault.secret_id_response_wrapping_path -}}
    {{- $_ := set $pod "containers" (append $pod.containers (include "acme-manager.vaultCheck" . | fromYaml)) -}}
  {{- end -}}
{{- end -}}
{{- $_ := set $server "args" (concat $server.args (list "--config-path=/etc/acme-manager/trial-pod.yml" "--ring.join-members=")) -}}
{{- toYaml $template -}}
{{- end }}

{{- if include "acme-manager.trialName" . }}
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "acme-manager.preflightMetadata" (list . "-trial" -7) | nindent 2 }}
data:
  {{- include "acme-manager.configFiles" . | nindent 2 }}
  trial-pod.yml: {{ include "acme-manager.trialConfig" . | quote }}
---
apiVersion: apps/v1
kind: ReplicaSet
metadata:
  {{- include "acme-manager.preflightMetadata" (list . "-trial" -6) | nindent 2 }}
spec:
  replicas: 0
  selector:
    matchLabels:
      {{- include "acme-manager.selectorLabels" (list . "trial") | nindent 6 }}
  template:
    {{- include "acme-manager.trialPod" . | nindent 4 }}
{{- end }}
