{{/* What exists in the cluster. `helm template` and Argo CD can't read the cluster, so these templates find nothing there. */}}

{{/* The release's StatefulSet as JSON, even if the new values give it another name. Nothing during an installation. */}}
{{- define "acme-manager.installedStatefulSet" -}}
{{- $installed := dict -}}
{{- if .Release.IsUpgrade -}}
  {{- $installed = lookup "apps/v1" "StatefulSet" .Release.Namespace (include "acme-manager.fullname" .) -}}
  {{- if not $installed -}}
    {{- range (lookup "apps/v1" "StatefulSet" .Release.Namespace "").items -}}
      {{- $labels := .metadata.labels | default dict -}}
      {{- /* A parent chart's release has other StatefulSets too. Early versions of this chart set no helm.sh/chart. */ -}}
      {{- $chart := get $labels "helm.sh/chart" | default (get $labels "app.kubernetes.io/name") -}}
      {{- $isOfThisChart := regexMatch (printf "^%s($|-[0-9]+[.])" $.Chart.Name) $chart -}}
      {{- if and $isOfThisChart (eq (get $labels "app.kubernetes.io/instance") $.Release.Name) -}}
        {{- $installed = . -}}
      {{- end -}}
    {{- end -}}
  {{- end -}}
{{- end -}}
{{- with $installed }}{{ toJson . }}{{ end -}}
{{- end }}

{{/* Takes a StatefulSet, and returns the name of the Secret with its storage secret, or nothing with Vault. */}}
{{- define "acme-manager.mountedStorageSecret" -}}
{{- range .spec.template.spec.volumes -}}
  {{- range $source := (.projected).sources -}}
    {{- range ($source.secret).items -}}
      {{- if eq .path "secrets/storage-secret" }}{{ $source.secret.name }}{{ end -}}
    {{- end -}}
  {{- end -}}
{{- end -}}
{{- end }}

{{/*
The names of the missing Secrets and ConfigMaps that the nodes need, and that this upgrade may create in extraObjects or
in a parent chart. A pre-upgrade hook would wait for these objects forever.
*/}}
{{- define "acme-manager.pendingObjects" -}}
{{- $secrets := list (dict "name" .Values.existingSecret) (dict "name" .Values.storage.vault.appRoleSecret) -}}
{{- $configMaps := list -}}
{{- range .Values.mountedSecrets -}}
  {{- $secrets = append $secrets (dict "name" .) -}}
{{- end -}}
{{- range concat (.Values.env | default list) (.Values.envFrom | default list) (.Values.extraVolumes | default list) -}}
  {{- $secrets = append $secrets (coalesce (.valueFrom).secretKeyRef .secretRef .secret) -}}
  {{- $configMaps = append $configMaps (coalesce (.valueFrom).configMapKeyRef .configMapRef .configMap) -}}
{{- end -}}
{{- $pending := list -}}
{{- if include "acme-manager.installedStatefulSet" . -}}
  {{- $hasParentChart := contains "/charts/" .Template.BasePath -}}
  {{- $extraObjectWords := regexFindAll "[-.a-z0-9]+" (include (print .Template.BasePath "/extra-objects.yaml") .) -1 -}}
  {{- range $kind, $references := dict "Secret" $secrets "ConfigMap" $configMaps -}}
    {{- range compact $references -}}
      {{- $name := .name | default .secretName -}}
      {{- if and $name (not .optional) (or $hasParentChart (has $name $extraObjectWords)) -}}
        {{- if not (lookup "v1" $kind $.Release.Namespace $name) -}}
          {{- $pending = append $pending (printf "%s %s" $kind $name) -}}
        {{- end -}}
      {{- end -}}
    {{- end -}}
  {{- end -}}
{{- end -}}
{{- uniq $pending | join ", " -}}
{{- end }}
