# Number of nodes. Three nodes tolerate the loss of one node, and five nodes the loss of two.
replicaCount: 3

image:
  # The registry that has the release's images. "localhost" works if you loaded them onto every node.
  registry: localhost
  # Default: acme-manager-with-openbao for embedded storage, and acme-manager for Vault. A name that starts with a host,
  # such as registry.example.com/pki/acme-manager, needs no `registry`.
  repository: ""
  # Default: the chart's appVersion.
  tag: ""
  # Pins the image, such as sha256:0123….
  digest: ""
  pullPolicy: IfNotPresent
# The pods also get global.imagePullSecrets.
imagePullSecrets: []

# The name of the StatefulSet and the Service, and the prefix of all other names. Default: based on the release name.
fullnameOverride: ""
# Replaces the chart's name in object names and labels. Neither override can change after the installation.
nameOverride: ""
# Labels for all of the chart's objects and pods. These labels can't replace the labels in the chart's selectors.
commonLabels: {}
clusterDomain: cluster.local

# The Secret with the keys api-key-hash, ring-keys, tls-secret and, for embedded storage, storage-secret.
# Default: a Job generates the Secret at the first installation, and never changes it afterwards.
existingSecret: ""

# The CAs to order from, with the keys of the section `issuer` in config.yml. You can also add CAs in the web UI.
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
  # Kubernetes rejects later changes in this section. To grow the volumes, edit their claims instead.
  size: 2Gi
  # Default: the cluster's default StorageClass. "-" means no class, for volumes that you create manually.
  storageClass: ""
  labels: {}
  annotations: {}
# Default: keep the volumes. Warning: with whenScaled=Delete, `kubectl scale --replicas=0` deletes all data.
persistentVolumeClaimRetentionPolicy: {}

# Any other settings of config.yml, which take precedence over the chart's. They are stored in a ConfigMap, so write a
# secret as {from_file: /etc/secrets/NAME/KEY} or {from_env: VARIABLE}.
config: {}
#  common:
#    admin_key_downloads: true
# Additional files in /etc/acme-manager by name, such as CA bundles.
files: {}
# Plugins by name. Each has a `script`, and any keys of `common.plugins` in config.yml except name, path and checksum.
plugins: {}
#  my-dns:
#    type: dns
#    script: |
#      #!/usr/bin/python3
# Names of existing Secrets to mount at /etc/secrets/NAME.
mountedSecrets: []
# Environment variables, such as the credentials of a DNS provider, in the format of a container's env and envFrom.
env: []
envFrom: []
# Additional flags of the server.
extraArgs: []
extraVolumes: []
extraVolumeMounts: []
# Init containers of every pod that loads the configuration, including those of Jobs.
initContainers: []
# Sidecars of the nodes. Sidecars also run in the trial pod of `configCheck`. A failing sidecar keeps its pod unready.
extraContainers: []
# Additional Kubernetes objects, as maps or strings. Helm renders them as templates.
extraObjects: []

configCheck:
  # Before an upgrade changes anything, Jobs compare the new values with the installed release, and check that the
  # server can start with the values. Disable the check if a Job can't mount what the nodes mount.
  enabled: true
  # Also stop the upgrade for problems with which the server would still start, such as an unknown DNS provider.
  strict: false
  # If the pod template changes, first start one additional pod with temporary storage. Disable the trial pod if an init
  # container or a sidecar, such as a tunnel, must only run on the nodes.
  trialPod: true
  # Lets the check read the cluster and start the trial pod. auto: only if the chart creates other Roles too.
  createRole: auto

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
  # The port for HTTP-01 challenges.
  http01Port: 80
  # Fixed ports for the types NodePort and LoadBalancer, such as {https: 30989, http01: 30080, acme: 30443}.
  nodePorts: {}
  annotations: {}
  labels: {}
  externalTrafficPolicy: ""
  ipFamilies: []
  ipFamilyPolicy: ""
  loadBalancerClass: ""
  loadBalancerSourceRanges: []

ingress:
  # Routes `host` to the web UI and the API. The Ingress controller must connect to the pods with HTTPS.
  enabled: false
  className: ""
  host: ""
  # The Secret with the certificate for `host`. Default: the Ingress controller's default certificate.
  tlsSecret: ""
  annotations:
    nginx.ingress.kubernetes.io/backend-protocol: HTTPS
    nginx.ingress.kubernetes.io/proxy-buffer-size: 8k
    nginx.ingress.kubernetes.io/proxy-read-timeout: "300"
  http01:
    # Routes /.well-known/acme-challenge/ to the built-in HTTP-01 responder. Independent of ingress.enabled.
    enabled: false
    # Default: all hosts that no other Ingress names.
    hosts: []
    # Default: ImplementationSpecific if className contains "nginx", and otherwise Prefix.
    pathType: ""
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
  enabled: true
  # How many pods a drain may evict at a time. A majority of the pods must keep running.
  maxUnavailable: 1

networkPolicy:
  # Restricts the gossip and storage ports to the release's pods.
  enabled: false
  # The peers that may reach the API, metrics, the ACME server and the HTTP-01 responder. Include your Ingress
  # controller or Gateway. Default: all.
  from: []
  # If set, the pods may reach only each other, DNS, and the targets of these rules. Allow the Kubernetes API server,
  # your CAs, your DNS providers and Vault.
  egress: []

monitoring:
  # These two objects need the Prometheus Operator. Set the labels that your Prometheus selects.
  serviceMonitor:
    enabled: false
    interval: 30s
    # A Secret with the keys api-key and api-key-hash. Prometheus sends this read-only API key to get all labels.
    # If empty, a Job generates the Secret, except with existingSecret.
    apiKeySecret: ""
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

rbac:
  # If false, create the Roles and RoleBindings yourself. `helm template` shows them.
  create: true

serviceAccount:
  create: true
  # Default: the name of the StatefulSet.
  name: ""
  annotations: {}

# Enough for 10,000 certificates. Allow 4Gi for 100,000.
resources:
  requests: {cpu: 100m, memory: 256Mi}
  limits: {memory: 1Gi}

# Leaves out runAsUser, runAsGroup and fsGroup, because OpenShift assigns these IDs.
openshift: false
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 0
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
# Changes to the containers' security context. Default: a read-only root, no capabilities and no privilege escalation.
securityContext: {}

# For all pods.
priorityClassName: ""
nodeSelector: {}
tolerations: []
hostAliases: []
# The pods must still resolve the cluster's names. Default options: ndots=2.
dnsConfig: {}
dnsPolicy: ""

# Only for the nodes.
statefulSetAnnotations: {}
updateStrategy: {}
podAnnotations: {}
podLabels: {}
# A constraint without labelSelector applies to the nodes of this release.
topologySpreadConstraints: []
# Default: prefer a different Kubernetes node for each pod.
affinity: {}
# Changes to the timing of the probes, such as {timeoutSeconds: 10}.
startupProbe: {}
livenessProbe: {}
readinessProbe: {}

# Only for the pods of the Jobs: setup, configuration check, test, backup and restore.
jobs:
  podAnnotations: {}
  podLabels: {}
  affinity: {}
  # Not for backup and restore. The other Jobs need 256Mi. Default: the nodes' `resources`.
  resources: {}
