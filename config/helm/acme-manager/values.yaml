# Number of nodes. Three nodes tolerate the loss of one node, and five nodes the loss of two.
replicaCount: 3

image:
  # The registry to which you pushed the release's images. "localhost" works if you loaded them onto every node.
  registry: localhost
  # Default: acme-manager-with-openbao for embedded storage, and acme-manager for Vault.
  repository: ""
  # Default: the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# The name of the StatefulSet and the Service, and the prefix of all other names. Default: based on the release name.
fullnameOverride: ""
clusterDomain: cluster.local

# The Secret with the keys api-key-hash, ring-keys, tls-secret and, for embedded storage, storage-secret.
# Default: a Job generates the Secret at the first installation, and never changes it afterwards.
existingSecret: ""

# The CAs to order from, with the keys of the section `issuer` in config.yml.
issuers: {}
#  letsencrypt:
#    ca_dir_url: https://acme-v02.api.letsencrypt.org/directory
#    contact: admin@example.com
#    http_challenge: builtin

privateCA:
  # Adds the issuers private-server and private-client. Has no effect with Vault.
  enabled: true

storage:
  # embedded or vault. The type vault also stands for an external OpenBao.
  type: embedded
  # After the loss of all data, the pods wait for a restore. To start without any data instead, set this value to the ID
  # of the lost cluster, which the pods log. The value has no effect on later losses.
  startEmpty: ""
  vault:
    url: ""
    # To log in with the pods' service account: the role in Vault's Kubernetes auth method.
    kubernetesRole: ""
    # To log in with AppRole instead: a Secret with the keys role-id and secret-id.
    appRoleSecret: ""
    # These paths match the shipped vault-policy.hcl.
    secretEngine: secret
    certificatePrefix: certificates
    tokenPrefix: tokens

# The volume of each node. With Vault, the volume only buffers new certificates while Vault is unavailable.
persistence:
  # Enough for 10,000 certificates. Use 10Gi for 100,000.
  # Kubernetes rejects later changes of size and storageClass. To grow the volumes, edit their claims instead.
  size: 2Gi
  # Default: the cluster's default StorageClass.
  storageClass: ""

# Any other settings of config.yml, which take precedence over the chart's. They are stored in a ConfigMap, so write a
# secret as {from_file: /etc/secrets/NAME/KEY} or {from_env: VARIABLE}.
config: {}
# Additional files in /etc/acme-manager by name, such as CA bundles.
files: {}
# Names of existing Secrets to mount at /etc/secrets/NAME.
mountedSecrets: []
# Environment variables, such as the credentials of a DNS provider, in the format of a container's env and envFrom.
env: []
envFrom: []
# Additional flags of the server.
extraArgs: []
extraVolumes: []
extraVolumeMounts: []

acmeServer:
  enabled: false
  # The URL at which ACME clients reach the Service, such as https://acme.example.com:8443.
  url: ""
  # The issuer for clients that don't select an issuer.
  issuer: ""
  # The port of the Service.
  port: 8443

service:
  type: ClusterIP
  # The port for the web UI, the API and metrics.
  port: 8989
  annotations: {}

ingress:
  # Routes `host` to the web UI and the API. The Ingress controller must connect to the pods with HTTPS.
  enabled: false
  className: ""
  host: ""
  # The Secret with the certificate for `host`. Default: the Ingress controller's default certificate.
  tlsSecret: ""
  annotations:
    nginx.ingress.kubernetes.io/backend-protocol: HTTPS
    nginx.ingress.kubernetes.io/proxy-read-timeout: "300"
  http01:
    # Routes /.well-known/acme-challenge/ to the built-in HTTP-01 responder. Independent of ingress.enabled.
    enabled: false
    # Default: all hosts that no other Ingress names.
    hosts: []
    annotations: {}

gateway:
  # Routes `host` to the web UI and the API. Needs Gateway API 1.4 or newer, for BackendTLSPolicy.
  enabled: false
  # The Gateway's HTTPS listener, such as [{name: public, namespace: gateways, sectionName: https}].
  parentRefs: []
  host: ""
  http01:
    # Routes /.well-known/acme-challenge/ to the built-in HTTP-01 responder. Independent of gateway.enabled.
    enabled: false
    # The Gateway's listener on port 80.
    parentRefs: []
    # Default: all hosts of the listener that no other route names.
    hosts: []

podDisruptionBudget:
  # Lets a drain evict only one pod at a time.
  enabled: true

networkPolicy:
  # Restricts the gossip and storage ports to the release's pods.
  enabled: false
  # The peers that may reach the API, metrics and the ACME server. Default: all.
  from: []
  # If set, the pods may reach only each other, DNS, and the targets of these rules. Allow the Kubernetes API server,
  # your CAs, your DNS providers and Vault.
  egress: []

monitoring:
  # These two objects need the Prometheus Operator. Set the labels that your Prometheus selects.
  serviceMonitor:
    enabled: false
    interval: 30s
    labels: {}
  prometheusRule:
    enabled: false
    labels: {}
  # A ConfigMap for Grafana's dashboard sidecar.
  dashboard:
    enabled: false
    labels:
      grafana_dashboard: "1"

backup:
  enabled: false
  schedule: "17 3 * * *"
  # The time between two runs of the schedule. The server raises an alert if a backup is late.
  interval: 24h
  # The age or SSH public keys to encrypt backups to.
  recipients: []
  # The PersistentVolumeClaim to write backups to.
  existingClaim: ""
  # How many of this cluster's backups to keep. Backups of other clusters are never deleted.
  keep: 30
  # The IDs of clusters whose backups count as this cluster's, in quotes. "unknown" selects backups without an ID.
  previousClusters: []

restore:
  # Runs a Job that restores a backup into a new release. No node runs until you set this value to false again.
  enabled: false
  # The backup's file name. Default: the newest backup on existingClaim, if all backups there are of one cluster.
  file: ""
  # The PersistentVolumeClaim that contains the file. Default: the file is a key of keySecret.
  existingClaim: ""
  # A Secret with the key backup-key.txt, which decrypts the backup.
  keySecret: ""

serviceAccount:
  create: true
  # Default: the name of the StatefulSet.
  name: ""
  annotations: {}

# Enough for 10,000 certificates. Allow 4Gi for 100,000.
resources:
  requests: {cpu: 100m, memory: 256Mi}
  limits: {memory: 1Gi}

# On OpenShift, which assigns the IDs, set runAsUser, runAsGroup and fsGroup to null.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 0
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}

podAnnotations: {}
podLabels: {}
priorityClassName: ""
nodeSelector: {}
tolerations: []
topologySpreadConstraints: []
# Default: prefer a different Kubernetes node for each pod.
affinity: {}
