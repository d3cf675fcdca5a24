# The number of members. To shrink the cluster, keep a majority of them in each step: 5 to 3 to 2.
replicaCount: 3

# Build the image from the Containerfile of a release.
image:
  repository: raftkv
  # The chart's appVersion if empty.
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

clusterDomain: cluster.local

storage:
  size: 8Gi
  # The cluster's default if empty.
  className: ""

# Each secret has tls.crt, tls.key and ca.crt, as cert-manager writes them. The certificates must be valid for
# *.NAME-peers.NAMESPACE.svc.cluster.local, and that for clients also for NAME.NAMESPACE.svc.cluster.local.
tls:
  clients:
    secretName: ""
    # Whether clients need a certificate that ca.crt has signed.
    requireCertificates: true
  peers:
    secretName: ""

backups:
  enabled: false
  interval: 1h
  keep: 24
  # A volume that all members share. If empty, each member gets one of `size`.
  existingClaim: ""
  size: 32Gi
  className: ""

metrics:
  # Needs the Prometheus operator. Pods have the usual prometheus.io annotations in any case.
  podMonitor: false

# Further flags of `raftkv serve`, such as --auto-compaction-retention=1h.
extraArgs: []

resources:
  requests:
    cpu: 100m
    memory: 256Mi
podAnnotations: {}
nodeSelector: {}
tolerations: []
priorityClassName: ""
# If empty, members prefer different nodes.
affinity: {}
