{{/*
"true" if the preflight Job gets a Role. By default, only a release that has other Roles gets this Role, because the
user who installs any other release may lack the permission to create Roles.
*/}}
{{- define "acme-manager.hasPreflightRole" -}}
{{- $needsRoles := or (eq .Values.storage.type "embedded") (not .Values.existingSecret) -}}
{{- $hasOtherRoles := and $needsRoles (include "acme-manager.isOn" (.Values.rbac).create) -}}
{{- $setting := toString (.Values.configCheck).createRole -}}
{{- if or (eq $setting "true") (and $hasOtherRoles (ne $setting "false")) }}true{{ end -}}
{{- end }}

{{/* In a release that creates no service account, the user's account may be the only one that can pull the image. */}}
{{- define "acme-manager.preflightAccount" -}}
{{- if and .Values.existingSecret (not .Values.serviceAccount.create) -}}
{{ .Values.serviceAccount.name }}
{{- else -}}
{{ include "acme-manager.fullname" . }}-preflight
{{- end -}}
{{- end }}

{{/* The name of the trial pod's ReplicaSet, or nothing if no trial pod runs. */}}
{{- define "acme-manager.trialName" -}}
{{- $check := .Values.configCheck | default dict -}}
{{- $isOn := and (include "acme-manager.isOn" $check.enabled) (include "acme-manager.isOn" $check.trialPod) -}}
{{- if and $isOn (include "acme-manager.hasPreflightRole" .) (int .Values.replicaCount) (not .Values.restore.enabled) -}}
{{ include "acme-manager.fullname" . }}-trial
{{- end -}}
{{- end }}

{{/*
The metadata of a preflight object. Takes a list of the root context, the name's suffix and the hook's weight.
The check precedes the setup Job, which would create another Secret after a change of the name. An installation with
existingSecret runs no Job, and so also works where a service mesh keeps Jobs from ending.
*/}}
{{- define "acme-manager.preflightMetadata" -}}
{{ include "acme-manager.metadata" (list (first .) (index . 1) "config-check") }}
annotations:
  helm.sh/hook: {{ if not (first .).Values.existingSecret }}pre-install,{{ end }}pre-upgrade
  helm.sh/hook-weight: {{ last . | quote }}
  helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
{{- end }}

{{/* The input of files/preflight. */}}
{{- define "acme-manager.preflightPlan" -}}
chart: {{ quote .Chart.Name }}
statefulSet: {{ include (print .Template.BasePath "/statefulset.yaml") . | fromYaml | toJson }}
config: {{ pick (include "acme-manager.config" . | fromYaml) "storage" | toJson }}
clusterDomain: {{ quote .Values.clusterDomain }}
secretName: {{ include "acme-manager.secretName" . | quote }}
backup: {{ toJson .Values.backup }}
isRestore: {{ .Values.restore.enabled }}
trial: {{ include "acme-manager.trialName" . | quote }}
jobResources: {{ include "acme-manager.hookResources" . }}
hasParentChart: {{ contains "/charts/" .Template.BasePath }}
extraObjectNames: {{ include "acme-manager.extraObjectNames" . }}
{{- $ownNames := list }}
{{- if .Values.serviceAccount.create }}
{{- $ownNames = append $ownNames (include "acme-manager.serviceAccountName" .) }}
{{- end }}
{{- if not .Values.existingSecret }}
{{- $ownNames = append $ownNames (include "acme-manager.secretName" .) }}
{{- end }}
ownObjectNames: {{ toJson $ownNames }}
lookedUpObjects:
  {{- include "acme-manager.lookedUpObjects" . | nindent 2 }}
{{- end }}

{{/*
A JSON list of the names in extraObjects. Every key that ends with "name" counts, because an object such as an
ExternalSecret creates another object. Other values may be secret.
*/}}
{{- define "acme-manager.extraObjectNames" -}}
{{- $names := list -}}
{{- $objects := include (print .Template.BasePath "/extra-objects.yaml") . -}}
{{- range regexFindAll `(\bname|Name)"?: *["']?[-.a-z0-9]+` $objects -1 -}}
{{- $names = append $names (regexFind "[-.a-z0-9]+$" .) -}}
{{- end -}}
{{- toJson $names -}}
{{- end }}

{{- define "acme-manager.preflightPod" -}}
{{- $name := include "acme-manager.fullname" . -}}
metadata:
  {{- include "acme-manager.jobPodMetadata" (list . "config-check") | nindent 2 }}
spec:
  serviceAccountName: {{ include "acme-manager.preflightAccount" . }}
  automountServiceAccountToken: {{ include "acme-manager.hasPreflightRole" . | default "false" }}
  {{- include "acme-manager.jobPodSettings" . | nindent 2 }}
  containers:
    - name: preflight
      {{- include "acme-manager.hookContainerSettings" . | nindent 6 }}
      command: [python3, -u, -m, preflight]
      workingDir: /chart
      env:
        # The server's Python in a release's image, and in an image from the Containerfile.
        - {name: PATH, value: "/usr/lib/acme-manager-server/bin:/opt/acme-manager/bin:/usr/local/bin:/usr/bin"}
      terminationMessagePolicy: FallbackToLogsOnError
      volumeMounts:
        - {name: preflight, mountPath: /chart/preflight, readOnly: true}
  volumes:
    - name: preflight
      projected:
        sources:
          - configMap: {name: {{ $name }}-preflight}
          - secret:
              name: {{ include "acme-manager.secretName" . }}
              optional: true
              items:
                - {key: storage-secret, path: storage-secret, mode: 288}
                {{- if (((.Values.config).storage).embedded).previous_secret_file }}
                - {key: previous-storage-secret, path: previous-storage-secret, mode: 288}
                {{- end }}
{{- end }}
