# The default values of the first chart. `helm upgrade --reuse-values` uses them in place of the current defaults.
replicaCount: 3
image:
  registry: localhost
  repository: ""
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []
fullnameOverride: ""
clusterDomain: cluster.local
existingSecret: ""
issuers: {}
privateCA:
  enabled: true
storage:
  type: embedded
  startEmpty: ""
  vault:
    url: ""
    kubernetesRole: ""
    appRoleSecret: ""
    secretEngine: secret
    certificatePrefix: certificates
    tokenPrefix: tokens
persistence:
  size: 2Gi
  storageClass: ""
config: {}
files: {}
mountedSecrets: []
env: []
envFrom: []
extraArgs: []
extraVolumes: []
extraVolumeMounts: []
acmeServer:
  enabled: false
  url: ""
  issuer: ""
  port: 8443
service:
  type: ClusterIP
  port: 8989
  annotations: {}
ingress:
  enabled: false
  className: ""
  host: ""
  tlsSecret: ""
  annotations:
    nginx.ingress.kubernetes.io/backend-protocol: HTTPS
    nginx.ingress.kubernetes.io/proxy-read-timeout: "300"
  http01:
    enabled: false
    hosts: []
    annotations: {}
gateway:
  enabled: false
  parentRefs: []
  host: ""
  http01:
    enabled: false
    parentRefs: []
    hosts: []
podDisruptionBudget:
  enabled: true
networkPolicy:
  enabled: false
  from: []
  egress: []
monitoring:
  serviceMonitor:
    enabled: false
    interval: 30s
    labels: {}
  prometheusRule:
    enabled: false
    labels: {}
  dashboard:
    enabled: false
    labels:
      grafana_dashboard: "1"
backup:
  enabled: false
  schedule: "17 3 * * *"
  interval: 24h
  recipients: []
  existingClaim: ""
  keep: 30
  previousClusters: []
restore:
  enabled: false
  file: ""
  existingClaim: ""
  keySecret: ""
serviceAccount:
  create: true
  name: ""
  annotations: {}
resources:
  requests: {cpu: 100m, memory: 256Mi}
  limits: {memory: 1Gi}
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
affinity: {}
