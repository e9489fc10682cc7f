{{/* The prefix of all object names. It leaves room for "-backup" in a CronJob's name, which can have 52 characters. */}}
{{- define "acme-manager.fullname" -}}
{{- $name := ternary .Release.Name (printf "%s-%s" .Release.Name .Chart.Name) (contains .Chart.Name .Release.Name) -}}
{{- .Values.fullnameOverride | default $name | trunc 45 | trimSuffix "-" -}}
{{- end }}

{{- define "acme-manager.secretName" -}}
{{- .Values.existingSecret | default (printf "%s-secrets" (include "acme-manager.fullname" .)) -}}
{{- end }}

{{- define "acme-manager.serviceAccountName" -}}
{{- .Values.serviceAccount.name | default (include "acme-manager.fullname" .) -}}
{{- end }}

{{/* The DNS name of the Service, which is also in the nodes' self-signed certificate. */}}
{{- define "acme-manager.serviceHost" -}}
{{ include "acme-manager.fullname" . }}.{{ .Release.Namespace }}.svc
{{- end }}

{{/* The DNS name of the headless Service, which resolves to all pods. */}}
{{- define "acme-manager.ringHost" -}}
{{ include "acme-manager.fullname" . }}-ring.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{/* The URL that users open, or nothing if the chart does not expose the web UI. */}}
{{- define "acme-manager.externalUrl" -}}
{{- if .Values.ingress.enabled -}}
https://{{ .Values.ingress.host }}
{{- else if .Values.gateway.enabled -}}
https://{{ .Values.gateway.host }}
{{- end -}}
{{- end }}

{{- define "acme-manager.image" -}}
{{- $default := ternary "acme-manager-with-openbao" "acme-manager" (eq .Values.storage.type "embedded") -}}
{{ .Values.image.registry }}/{{ .Values.image.repository | default $default }}:{{ .Values.image.tag | default .Chart.AppVersion }}
{{- end }}

{{/* The labels that select one component's pods. Takes a list of the root context and the component. */}}
{{- define "acme-manager.selectorLabels" -}}
{{- $root := first . -}}
app.kubernetes.io/name: {{ $root.Chart.Name }}
app.kubernetes.io/instance: {{ $root.Release.Name | quote }}
app.kubernetes.io/component: {{ last . }}
{{- end }}

{{/* An object's name, namespace and labels. Takes a list of the root context, the name's suffix and the component. */}}
{{- define "acme-manager.metadata" -}}
{{- $root := first . -}}
name: {{ include "acme-manager.fullname" $root }}{{ index . 1 }}
namespace: {{ $root.Release.Namespace | quote }}
labels:
  {{- include "acme-manager.selectorLabels" (list $root (last .)) | nindent 2 }}
  app.kubernetes.io/version: {{ $root.Chart.AppVersion | quote }}
{{- end }}
