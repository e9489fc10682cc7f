{{- $embedded := eq .Values.storage.type "embedded" -}}
{{- $name := include "acme-manager.fullname" . -}}
{{- $host := include "acme-manager.serviceHost" . -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "acme-manager.metadata" (list . "" "server") | nindent 2 }}
spec:
  serviceName: {{ $name }}-ring
  replicas: {{ ternary 0 .Values.replicaCount .Values.restore.enabled }}
  # A node is ready only together with a majority of the nodes, so pods must not wait for each other.
  podManagementPolicy: Parallel
  minReadySeconds: 5
  selector:
    matchLabels:
      {{- include "acme-manager.selectorLabels" (list . "server") | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "acme-manager.selectorLabels" (list . "server") | nindent 8 }}
        {{- with .Values.podLabels }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      annotations:
        # Some settings need a restart, so every change of the configuration starts a rolling update.
        checksum/config: {{ list (include "acme-manager.config" .) .Values.files | toJson | sha256sum | quote }}
        {{- with .Values.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      serviceAccountName: {{ include "acme-manager.serviceAccountName" . }}
      automountServiceAccountToken: {{ or $embedded (include "acme-manager.usesVaultKubernetesLogin" .) }}
      terminationGracePeriodSeconds: 75
      # By default, a CA's name is first looked up in the cluster's search domains, where a wildcard could answer.
      dnsConfig: {options: [{name: ndots, value: "2"}]}
      {{- include "acme-manager.podSettings" . | nindent 6 }}
      {{- with .Values.topologySpreadConstraints }}
      topologySpreadConstraints:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      affinity:
        {{- with .Values.affinity }}
        {{- toYaml . | nindent 8 }}
        {{- else }}
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels:
                    {{- include "acme-manager.selectorLabels" (list . "server") | nindent 20 }}
        {{- end }}
      containers:
        - name: server
          {{- include "acme-manager.containerSettings" . | nindent 10 }}
          args:
            - -config-path=/etc/acme-manager/config.yml
            - -ring.instance-id=$(POD_NAME)
            - -ring.instance-addr=$(POD_IP)
            - -ring.join-members={{ include "acme-manager.ringHost" . }}:7946
            - -server.self-signed-names={{ $name }},{{ $name }}.{{ .Release.Namespace }},{{ $host }},{{ $host }}.{{ .Values.clusterDomain }}
            # Requests keep arriving for a moment after Kubernetes has told a pod to stop.
            - -server.shutdown-delay=5s
            {{- if and .Values.storage.startEmpty (not $embedded) }}
            - -storage.start-empty={{ .Values.storage.startEmpty }}
            {{- end }}
            {{- with .Values.extraArgs }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          {{- include "acme-manager.environment" . | nindent 10 }}
          ports:
            - {name: https, containerPort: 8989}
            {{- if .Values.acmeServer.enabled }}
            - {name: acme, containerPort: 8443}
            {{- end }}
            - {name: ring, containerPort: 7946, protocol: TCP}
            - {name: ring-udp, containerPort: 7946, protocol: UDP}
            {{- if $embedded }}
            - {name: storage, containerPort: 8200}
            - {name: storage-raft, containerPort: 8201}
            {{- end }}
          startupProbe:
            httpGet: {path: /health, port: https, scheme: HTTPS}
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 150
          livenessProbe:
            httpGet: {path: /health, port: https, scheme: HTTPS}
            timeoutSeconds: 5
            failureThreshold: 6
          # Holds a rolling update or a drain until this node counts towards the quorum again.
          readinessProbe:
            httpGet: {path: /ready/rollout, port: https, scheme: HTTPS}
            periodSeconds: 2
            timeoutSeconds: 3
            failureThreshold: 5
          volumeMounts:
            {{- include "acme-manager.volumeMounts" . | nindent 12 }}
      volumes:
        {{- include "acme-manager.volumes" . | nindent 8 }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
      spec:
        {{- include "acme-manager.dataClaimSpec" . | nindent 8 }}
