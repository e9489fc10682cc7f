{{- define "acme-manager.name" -}}
{{- .Values.nameOverride | default .Chart.Name -}}
{{- end }}

{{- define "acme-manager.untruncatedName" -}}
{{- $name := include "acme-manager.name" . -}}
{{- $default := ternary .Release.Name (printf "%s-%s" .Release.Name $name) (contains $name .Release.Name) -}}
{{- .Values.fullnameOverride | default $default -}}
{{- end }}

{{/* The prefix of all object names. It leaves room for "-backup" in a CronJob's name, which can have 52 characters. */}}
{{- define "acme-manager.fullname" -}}
{{- include "acme-manager.untruncatedName" . | trunc 45 | trimSuffix "-" -}}
{{- end }}

{{/* A suffix for a Job's name. A Job is immutable, so `kubectl apply` needs a new name for each change. */}}
{{- define "acme-manager.valuesHash" -}}
{{- list .Values .Chart.Version | toJson | sha256sum | trunc 8 -}}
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
{{- $image := .Values.image -}}
{{- $repository := $image.repository | default $default -}}
{{- $hasOwnRegistry := and (eq $image.registry "localhost") (regexMatch "^[^/]*[.:][^/]*/" $repository) -}}
{{- if and $image.registry (not $hasOwnRegistry) }}{{ $image.registry }}/{{ end -}}
{{ $repository }}:{{ $image.tag | default .Chart.AppVersion }}{{ with $image.digest }}@{{ . }}{{ end }}
{{- end }}

{{/* The labels that select one component's pods. Takes a list of the root context and the component. */}}
{{- define "acme-manager.selectorLabels" -}}
{{- $root := first . -}}
app.kubernetes.io/name: {{ include "acme-manager.name" $root }}
app.kubernetes.io/instance: {{ $root.Release.Name | quote }}
app.kubernetes.io/component: {{ last . }}
{{- end }}

{{/* The labels of a component's pods. Takes a list of the root context, the component and additional labels. */}}
{{- define "acme-manager.podLabels" -}}
{{- $root := first . -}}
{{- $selector := include "acme-manager.selectorLabels" (initial .) | fromYaml -}}
{{- merge $selector (last . | default dict) ($root.Values.commonLabels | default dict) | toYaml -}}
{{- end }}

{{/*
An object's name, namespace and labels.
Takes a list of the root context, the name's suffix, the component and, optionally, additional labels.
*/}}
{{- define "acme-manager.metadata" -}}
{{- $root := first . -}}
{{- $labels := include "acme-manager.podLabels" (list $root (index . 2) (slice . 3 | first)) | fromYaml -}}
{{- $chart := printf "%s-%s" $root.Chart.Name $root.Chart.Version | replace "+" "_" | trunc 63 | trimAll "-._" -}}
{{- $_ := set $labels "app.kubernetes.io/managed-by" $root.Release.Service -}}
{{- $_ := set $labels "app.kubernetes.io/version" $root.Chart.AppVersion -}}
{{- $_ := set $labels "helm.sh/chart" $chart -}}
name: {{ include "acme-manager.fullname" $root }}{{ index . 1 }}
namespace: {{ $root.Release.Namespace | quote }}
labels:
  {{- toYaml $labels | nindent 2 }}
{{- end }}

{{/* The Secret with the ServiceMonitor's read-only API key, if the setup Job generates that Secret. Otherwise empty. */}}
{{- define "acme-manager.generatedMetricsSecretName" -}}
{{- $monitor := .Values.monitoring.serviceMonitor -}}
{{- if and $monitor.enabled (not $monitor.apiKeySecret) (not .Values.existingSecret) -}}
{{- printf "%s-metrics" (include "acme-manager.fullname" .) -}}
{{- end -}}
{{- end }}

{{/* The Secret with the ServiceMonitor's read-only API key. Empty if there is none. */}}
{{- define "acme-manager.metricsSecretName" -}}
{{- if .Values.monitoring.serviceMonitor.enabled -}}
{{- .Values.monitoring.serviceMonitor.apiKeySecret | default (include "acme-manager.generatedMetricsSecretName" .) -}}
{{- end -}}
{{- end }}
