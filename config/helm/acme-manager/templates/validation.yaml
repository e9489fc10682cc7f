{{- /* Rejects values that the schema can't, and that would otherwise fail only after some objects have changed. */ -}}
{{- $name := include "acme-manager.fullname" . -}}
{{- if not (regexMatch "^[a-z][-a-z0-9]*$" $name) -}}
{{- fail (printf "%q is not a valid name for a Service: set fullnameOverride to a name that starts with a letter and has no dots" $name) -}}
{{- end -}}

{{- if and .Release.IsInstall (ne $name (include "acme-manager.untruncatedName" .)) -}}
{{- $claim := lookup "v1" "PersistentVolumeClaim" .Release.Namespace (printf "data-%s-0" $name) -}}
{{- $owner := dig "metadata" "labels" "app.kubernetes.io/instance" .Release.Name $claim -}}
{{- if ne $owner .Release.Name -}}
{{- fail (printf "the names of this release and of %q are both shortened to %q, so they would share their volumes: set fullnameOverride" $owner $name) -}}
{{- end -}}
{{- end -}}

{{- if not (or .Values.image.registry .Values.image.repository) -}}
{{- fail "the image has no registry: set image.registry, or put the image's full name into image.repository" -}}
{{- end -}}

{{- $ports := list (int .Values.service.port) (include "acme-manager.http01Port" . | int) -}}
{{- if .Values.acmeServer.enabled -}}
{{- $ports = append $ports (int .Values.acmeServer.port) -}}
{{- end -}}
{{- if ne (len $ports) (len (uniq $ports)) -}}
{{- fail (printf "the Service has a duplicate port in %v: change service.port, service.http01Port or acmeServer.port" $ports) -}}
{{- end -}}

{{- range $plugin, $_ := .Values.plugins -}}
{{- if hasKey ($.Values.files | default dict) (printf "plugin-%s" $plugin) -}}
{{- fail (printf "files.plugin-%s has the same path as plugins.%s: rename one of them" $plugin $plugin) -}}
{{- end -}}
{{- end -}}

{{- $stopsAllNodes := or (eq (int .Values.replicaCount) 0) (and .Values.restore.enabled .Release.IsUpgrade) -}}
{{- $deletesClaims := eq ((.Values.persistentVolumeClaimRetentionPolicy).whenScaled | toString) "Delete" -}}
{{- if and $stopsAllNodes $deletesClaims (eq .Values.storage.type "embedded") -}}
{{- fail "stopping all nodes would delete all data: set persistentVolumeClaimRetentionPolicy.whenScaled to Retain" -}}
{{- end -}}

{{- if or ((.Values.config).tls).client_ca_file (contains "-server.tls-client-ca-file" (toJson .Values.extraArgs)) -}}
{{- fail "the pods can't require client certificates, because Kubernetes probes have none: remove config.tls.client_ca_file and --server.tls-client-ca-file, and require client certificates at your Ingress or Gateway" -}}
{{- end -}}

{{- if hasKey (.Values.files | default dict) "config.yml" -}}
{{- fail "files can't replace config.yml, which the chart generates: put your settings below the value `config`" -}}
{{- end -}}
{{- if hasKey (.Values.files | default dict) "secrets" -}}
{{- fail "files.secrets has the same path as the chart's folder of secrets: rename the file" -}}
{{- end -}}

{{- range .Values.extraVolumes -}}
{{- if has .name (list "config" "data" "tmp") -}}
{{- fail (printf "the chart already has a volume named %q: rename the entry of extraVolumes. The section `persistence` configures the data volume" .name) -}}
{{- end -}}
{{- end -}}
{{- range .Values.extraVolumeMounts -}}
{{- if has (clean (toString .mountPath)) (list "/etc/acme-manager" "/var/lib/acme-manager" "/tmp") -}}
{{- fail (printf "the chart already mounts a volume at %s: choose another mountPath in extraVolumeMounts" .mountPath) -}}
{{- end -}}
{{- end -}}

{{- if .Values.acmeServer.enabled -}}
{{- $port := include "acme-manager.acmePort" . -}}
{{- $storagePorts := ternary (list "8200" "8201") list (eq .Values.storage.type "embedded") -}}
{{- if has $port (concat $storagePorts (list "7946" (include "acme-manager.httpsPort" .))) -}}
{{- fail (printf "the pods would use port %s twice: change config.acme_server.listen_address" $port) -}}
{{- end -}}
{{- end -}}
