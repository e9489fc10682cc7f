# Three nodes, each with its own OpenBao. Write their configuration in an empty folder, for the paths that it has in a pod:
#
#     docker run --rm -it --user 0 --volume "$PWD:/etc/acme-manager" acme-manager init
#
# Below `storage.embedded` in config.yml, add the full DNS names of the pods, with your namespace instead of `default`:
#
#     members:
#       - acme-manager-0.acme-manager-ring.default.svc.cluster.local
#       - acme-manager-1.acme-manager-ring.default.svc.cluster.local
#       - acme-manager-2.acme-manager-ring.default.svc.cluster.local
#
# Then create the secret with all files there, and start the nodes:
#
#     kubectl create secret generic acme-manager --from-file=.
#     kubectl apply --filename acme-manager.yaml
#
# With a Vault, choose it in `init`, and leave out `members`.
apiVersion: v1
kind: Service
metadata: {name: acme-manager-ring, labels: {app.kubernetes.io/name: acme-manager}}
spec: # its name means the addresses of all pods, also of those that wait for the others
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: acme-manager}
  ports:
    - {name: ring, port: 7946, protocol: TCP}
    - {name: ring-udp, port: 7946, protocol: UDP}
    - {name: storage, port: 8200}
    - {name: storage-raft, port: 8201}
---
apiVersion: v1
kind: Service
metadata: {name: acme-manager, labels: {app.kubernetes.io/name: acme-manager}}
spec:
  selector: {app.kubernetes.io/name: acme-manager}
  ports:
    - {name: http, port: 8989, targetPort: http}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: acme-manager, labels: {app.kubernetes.io/name: acme-manager}}
spec:
  maxUnavailable: 1
  selector: {matchLabels: {app.kubernetes.io/name: acme-manager}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: acme-manager, labels: {app.kubernetes.io/name: acme-manager}}
spec:
  serviceName: acme-manager-ring
  replicas: 3
  podManagementPolicy: Parallel
  # A pod is ready before its storage has rejoined, and cluster DNS caches its old address for 30 s. Without this delay,
  # a rolling restart stops the next pod too early, and storage loses its quorum.
  minReadySeconds: 45
  selector: {matchLabels: {app.kubernetes.io/name: acme-manager}}
  template:
    metadata: {labels: {app.kubernetes.io/name: acme-manager}}
    spec:
      terminationGracePeriodSeconds: 75
      automountServiceAccountToken: false
      # Or a CA's name is first looked up in the cluster's search domains, where a wildcard would answer.
      dnsConfig: {options: [{name: ndots, value: "2"}]}
      securityContext:
        {runAsNonRoot: true, runAsUser: 10001, runAsGroup: 0, fsGroup: 10001, seccompProfile: {type: RuntimeDefault}}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 1
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector: {matchLabels: {app.kubernetes.io/name: acme-manager}}
      containers:
        - name: server
          image: acme-manager # the one with OpenBao, in your registry
          args:
            - -config-path=/etc/acme-manager/config.yml
            - -ring.instance-id=$(POD_NAME)
            - -ring.instance-addr=$(POD_IP)
            - -ring.join-members=acme-manager-ring:7946
          env:
            - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
          ports:
            - {name: http, containerPort: 8989}
            - {name: ring, containerPort: 7946}
            - {name: ring-udp, containerPort: 7946, protocol: UDP}
            - {name: storage, containerPort: 8200}
            - {name: storage-raft, containerPort: 8201}
          # If config.yml has no `tls`, remove `scheme: HTTPS` from all three. A node first waits for its storage.
          startupProbe:
            {httpGet: {path: /health, port: http, scheme: HTTPS}, timeoutSeconds: 5, periodSeconds: 5, failureThreshold: 60}
          livenessProbe: {httpGet: {path: /health, port: http, scheme: HTTPS}, timeoutSeconds: 5}
          readinessProbe: {httpGet: {path: /ready, port: http, scheme: HTTPS}, timeoutSeconds: 5}
          # Requests still come for a moment after a pod is told to stop. (Before Kubernetes 1.30: remove this.)
          lifecycle: {preStop: {sleep: {seconds: 5}}}
          # For 10,000 certificates, like the volume below. For 100,000: 4Gi, and 10Gi there.
          resources: {requests: {cpu: 100m, memory: 128Mi}, limits: {memory: 1Gi}}
          securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
          volumeMounts:
            - {name: config, mountPath: /etc/acme-manager, readOnly: true}
            - {name: data, mountPath: /var/lib/acme-manager}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - {name: config, secret: {secretName: acme-manager, defaultMode: 0440}}
        - {name: tmp, emptyDir: {}}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 2Gi}}}
