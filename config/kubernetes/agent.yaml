# An agent that keeps the certificate for shop.example.com in the Secret shop-tls of its own namespace.
# First create the Secret acme-manager-agent, with an agent token in the key `token` and the server's CA in the key `ca.crt`.
# See docs/installation/kubernetes.md.
apiVersion: v1
kind: ConfigMap
metadata: {name: acme-manager-agent}
data:
  client-config.yml: |
    common:
      certificate_deploy: true
      certificate_dir: /var/lib/acme-manager-client/certificates
      discover: false
    certificate:
      - domain: shop.example.com
        issuer: letsencrypt
        destinations: [shop-tls]
    destinations:
      - name: shop-tls
        program: kubernetes
        env: {SECRET_NAME: shop-tls}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: acme-manager-agent}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: acme-manager-agent}
rules:
  - {apiGroups: [""], resources: [secrets], resourceNames: [shop-tls], verbs: [get, create, patch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: acme-manager-agent}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: acme-manager-agent}
subjects:
  - {kind: ServiceAccount, name: acme-manager-agent}
---
# The agent keeps its private keys on a volume. Without that volume, each new pod would order new certificates.
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: acme-manager-agent}
spec:
  serviceName: acme-manager-agent
  replicas: 1
  selector: {matchLabels: {app.kubernetes.io/name: acme-manager-agent}}
  template:
    metadata: {labels: {app.kubernetes.io/name: acme-manager-agent}}
    spec:
      serviceAccountName: acme-manager-agent
      enableServiceLinks: false
      terminationGracePeriodSeconds: 40
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 0
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: agent
          image: localhost/acme-manager-client:0.7.0
          env:
            - {name: ACME_MANAGER_URL, value: "https://acme-manager.acme-manager.svc:8989/api/v1"}
            - {name: ACME_MANAGER_TOKEN, valueFrom: {secretKeyRef: {name: acme-manager-agent, key: token}}}
            - {name: SSL_CERT_FILE, value: /etc/acme-manager/ca.crt}
          ports:
            - {name: metrics, containerPort: 8989}
          startupProbe: {httpGet: {path: /metrics, port: metrics}, periodSeconds: 5, timeoutSeconds: 5, failureThreshold: 60}
          livenessProbe: {httpGet: {path: /metrics, port: metrics}, periodSeconds: 30, timeoutSeconds: 10}
          resources: {requests: {cpu: 10m, memory: 64Mi}, limits: {memory: 256Mi}}
          securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
          volumeMounts:
            - {name: config, mountPath: /etc/acme-manager, readOnly: true}
            - {name: data, mountPath: /var/lib/acme-manager-client}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - name: config
          projected:
            defaultMode: 288 # 0440
            sources:
              - configMap: {name: acme-manager-agent}
              - secret: {name: acme-manager-agent, items: [{key: ca.crt, path: ca.crt}]}
        - {name: tmp, emptyDir: {}}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
