{{- /* Rejects values that are valid for a new release, but would break the installed release. */ -}}
{{- if include "acme-manager.isOn" (.Values.configCheck).enabled -}}
{{- with $installed := include "acme-manager.installedStatefulSet" . | default "{}" | fromJson -}}
{{- $name := $installed.metadata.name -}}

{{- $newName := include "acme-manager.fullname" $ -}}
{{- if ne $name $newName -}}
  {{- fail (printf "the StatefulSet %s can't be renamed to %s, which would have empty volumes: keep the previous fullnameOverride and nameOverride" $name $newName) -}}
{{- end -}}

{{- /* Kubernetes rejects changes of the selector and the claims too, but only after Helm has changed other objects. */ -}}
{{- $nameLabel := get $installed.spec.selector.matchLabels "app.kubernetes.io/name" -}}
{{- if ne $nameLabel (include "acme-manager.name" $) -}}
  {{- fail (printf "the selector of the StatefulSet %s can't change: set nameOverride to %q" $name $nameLabel) -}}
{{- end -}}

{{- $claim := first $installed.spec.volumeClaimTemplates -}}
{{- $size := $claim.spec.resources.requests.storage -}}
{{- if ne (include "acme-manager.bytes" $size) (include "acme-manager.bytes" $.Values.persistence.size) -}}
  {{- fail (printf "persistence.size can't change: set the value to %v. To grow the volumes, edit the claims data-%s-*" $size $name) -}}
{{- end -}}
{{- $storageClass := $claim.spec.storageClassName | default "" -}}
{{- if ne $storageClass ($.Values.persistence.storageClass | default "") -}}
  {{- fail (printf "persistence.storageClass can't change: set the value to %q" $storageClass) -}}
{{- end -}}
{{- range $field := list "labels" "annotations" -}}
  {{- /* Additional entries in the installed claim may come from an admission webhook. */ -}}
  {{- range $key, $value := index $.Values.persistence $field -}}
    {{- if ne $value (dig $field $key "" $claim.metadata) -}}
      {{- fail (printf "persistence.%s can't change: undo the change of %q, and edit the claims data-%s-* instead" $field $key $name) -}}
    {{- end -}}
  {{- end -}}
{{- end -}}

{{- /* Only ready pods prove that the installed storage settings are right. Otherwise, this upgrade may be the repair. */ -}}
{{- if and $installed.spec.replicas (eq (int $installed.spec.replicas) (int ($installed.status).readyReplicas)) -}}
  {{- $oldSecret := include "acme-manager.mountedStorageSecret" $installed -}}
  {{- $newSecret := include "acme-manager.secretName" $ -}}
  {{- $oldType := ternary "vault" "embedded" (empty $oldSecret) -}}
  {{- if ne $oldType $.Values.storage.type -}}
    {{- if not $.Values.restore.enabled -}}
      {{- fail (printf "a change of storage.type moves no data: set the value to %s, or make a backup and restore it with restore.enabled. If the new storage already has the data, set configCheck.enabled=false" $oldType) -}}
    {{- end -}}
  {{- else if and $oldSecret $.Values.restore.enabled -}}
    {{- fail (printf "restore.enabled needs empty volumes, but the StatefulSet %s has data: restore the backup into a new release" $name) -}}
  {{- else if and $oldSecret (ne $oldSecret $newSecret) -}}
    {{- $oldData := (lookup "v1" "Secret" $.Release.Namespace $oldSecret).data | default dict -}}
    {{- $newData := (lookup "v1" "Secret" $.Release.Namespace $newSecret).data | default dict -}}
    {{- $neededValue := get $oldData "storage-secret" | b64dec | trim -}}
    {{- $newValues := list (get $newData "storage-secret" | b64dec | trim) -}}
    {{- if ((($.Values.config).storage).embedded).previous_secret_file -}}
      {{- $newValues = append $newValues (get $newData "previous-storage-secret" | b64dec | trim) -}}
    {{- end -}}
    {{- $isCreatedLater := and $.Values.existingSecret (not $newData) -}}
    {{- if and $neededValue (not $isCreatedLater) (not (has $neededValue $newValues)) -}}
      {{- fail (printf "the Secret %s can't decrypt the volumes: copy all keys of the Secret %s into it, or keep the previous existingSecret" $newSecret $oldSecret) -}}
    {{- end -}}
  {{- end -}}

  {{- /* A storage member whose address changes must join again, which is impossible if the address does not resolve. */ -}}
  {{- if and $oldSecret (gt (int $installed.spec.replicas) 1) -}}
    {{- $prefix := printf "-ring.join-members=%s-ring.%s.svc." $name $.Release.Namespace -}}
    {{- $argument := toJson $installed.spec.template.spec.containers | regexFind (print (regexQuoteMeta $prefix) `[^:"]+`) -}}
    {{- $oldDomain := trimPrefix $prefix $argument -}}
    {{- if and $oldDomain (ne $oldDomain $.Values.clusterDomain) -}}
      {{- fail (printf "clusterDomain is part of the storage members' addresses: set the value to %s. If the cluster's DNS also serves the new domain, make a backup and set configCheck.enabled=false" $oldDomain) -}}
    {{- end -}}
  {{- end -}}
{{- end -}}

{{- end -}}
{{- end -}}
