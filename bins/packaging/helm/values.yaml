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
    # Members get the certificates, but do not use them yet. A running cluster needs one upgrade with this, to turn TLS on or off.
    prepareOnly: false

# If authentication is disabled, members give the user root the password in this secret, and enable it.
rootPassword:
  secretName: ""
  key: password

backups:
  enabled: false
  interval: 1h
  keep: 24
  # A volume that all members share. If empty, each member gets one of `size`.
  existingClaim: ""
  size: 32Gi
  className: ""
  # Empty members form no cluster beside backups, except those of the clusters with these ids.
  abandon: []

# POD:FILE. If all members are empty, this pod restores this backup, and the others join it.
restore: ""
# POD:CLUSTER. After a majority is lost, this pod recovers the cluster with this id at its next start, and the others join it.
recover: ""

networkPolicy:
  # Only members reach port 2380.
  enabled: false
  # Who reaches port 2379, as in the `from` of a NetworkPolicy. If empty, the pods of this namespace.
  clientsFrom: []
  # The same for port 2381. If empty, everyone.
  metricsFrom: []

metrics:
  # Needs the Prometheus operator. Pods have the usual prometheus.io annotations in any case.
  podMonitor: false
  # Alert rules, also for the Prometheus operator. They need the labels `namespace` and `pod`, which the pod monitor gives.
  prometheusRule: false
  # For these two objects, so that a Prometheus selects them.
  labels: {}

# The leader priority of the members in each zone, from 0 to 255, such as {eu-1a: 2, eu-1c: 0}. Other zones have 1.
leaderPriority: {}

# Further flags of `raftkv serve`, such as --auto-compaction-retention=1h.
extraArgs: []
# Added to the container's `env`, `envFrom` and `volumeMounts`, and to the pod's `volumes`.
extraEnv: []
extraEnvFrom: []
extraVolumeMounts: []
extraVolumes: []
# For all objects except the claims.
commonLabels: {}
podLabels: {}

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
# One without a labelSelector selects the members.
topologySpreadConstraints: []
# Each replaces the default as a whole. That is user and group 10001, with the runtime's seccomp profile.
podSecurityContext: {}
# The default is a read-only root file system, without capabilities or privilege escalation.
securityContext: {}
