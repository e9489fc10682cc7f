{{/* What exists in the cluster. `helm template` and Argo CD can't read the cluster, so these templates find nothing there. */}}

{{/* What the preflight Job compares if the Job itself can't read the cluster. `claims` is null if unknown. */}}
{{- define "acme-manager.lookedUpObjects" -}}
{{- $name := include "acme-manager.fullname" . -}}
{{- $statefulSets := list -}}
{{- range (lookup "apps/v1" "StatefulSet" .Release.Namespace "").items -}}
  {{- $labels := .spec.selector.matchLabels | default dict -}}
  {{- if and (eq (get $labels "app.kubernetes.io/instance") $.Release.Name) (hasSuffix "-ring" (toString .spec.serviceName)) -}}
    {{- $statefulSets = append $statefulSets (dict "metadata" (pick .metadata "name" "labels") "spec" .spec "status" .status) -}}
  {{- end -}}
{{- end -}}
statefulSets: {{ toJson $statefulSets }}
config: {{ lookup "v1" "ConfigMap" .Release.Namespace (print $name "-config") | dig "data" "config.yml" "" | toJson }}
markers: {{ lookup "v1" "ConfigMap" .Release.Namespace (print $name "-storage") | dig "data" dict | toJson }}
claims:
  {{- range (lookup "v1" "PersistentVolumeClaim" .Release.Namespace "").items }}
  - {{ quote .metadata.name }}
  {{- end }}
{{- end }}

{{/*
The names of the missing Secrets and ConfigMaps that the nodes need, and that this upgrade may create in extraObjects or
in a parent chart. A pre-upgrade hook would wait for these objects forever.
*/}}
{{- define "acme-manager.pendingObjects" -}}
{{- $secrets := list (dict "name" .Values.existingSecret) (dict "name" .Values.storage.vault.appRoleSecret) -}}
{{- if .Values.monitoring.serviceMonitor.enabled -}}
  {{- $secrets = append $secrets (dict "name" .Values.monitoring.serviceMonitor.apiKeySecret) -}}
{{- end -}}
{{- $configMaps := list -}}
{{- range .Values.mountedSecrets -}}
  {{- $secrets = append $secrets (dict "name" .) -}}
{{- end -}}
{{- range concat (.Values.env | default list) (.Values.envFrom | default list) (.Values.extraVolumes | default list) -}}
  {{- $secrets = append $secrets (coalesce (.valueFrom).secretKeyRef .secretRef .secret) -}}
  {{- $configMaps = append $configMaps (coalesce (.valueFrom).configMapKeyRef .configMapRef .configMap) -}}
{{- end -}}
{{- $pending := list -}}
{{- if and .Release.IsUpgrade (lookup "apps/v1" "StatefulSet" .Release.Namespace (include "acme-manager.fullname" .)) -}}
  {{- $hasParentChart := contains "/charts/" .Template.BasePath -}}
  {{- $extraObjectNames := include "acme-manager.extraObjectNames" . | fromJsonArray -}}
  {{- range $kind, $references := dict "Secret" $secrets "ConfigMap" $configMaps -}}
    {{- range compact $references -}}
      {{- $name := .name | default .secretName -}}
      {{- if and $name (not .optional) (or $hasParentChart (has $name $extraObjectNames)) -}}
        {{- if not (lookup "v1" $kind $.Release.Namespace $name) -}}
          {{- $pending = append $pending (printf "%s %s" $kind $name) -}}
        {{- end -}}
      {{- end -}}
    {{- end -}}
  {{- end -}}
{{- end -}}
{{- uniq $pending | join ", " -}}
{{- end }}
