# docs/guides/helm.md describes how to use this chart.

image:
  # No image is published. Build one, and push it to your registry.
  repository: registry.example/kvorum
  # The default is the chart's appVersion.
  tag: ""
  # A digest such as sha256:9f86..., which takes precedence over the tag.
  digest: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

# The number of nodes. If you reduce it, the surplus pods hand over their data before they stop.
replicas: 3

bootstrap:
  # Create the cluster at the first installation.
  enabled: true
  # Options of `kvorum cluster init`, such as --shards=8 or --replicas=5.
  extraArgs: []

tls:
  # The secret with the nodes' ca.crt, tls.crt and tls.key. The default is NAME-node.
  secretName: ""
  certManager:
    # Let cert-manager create and renew the certificates.
    enabled: false
    # An issuer that serves only this cluster, and provides ca.crt. By default, the chart creates a CA.
    issuerRef: {}
    # Further names by which clients reach the nodes.
    extraDnsNames: []
    # Each of these users gets a certificate in the secret NAME-user-USER.
    users: [root]

zones:
  # Spread the pods over the zones, and tell each node its zone. This needs a ClusterRole that can read nodes.
  enabled: true
  label: topology.kubernetes.io/zone
  # Keep a pod pending unless the zones stay balanced. Every machine then needs the label.
  required: false

# [::] accepts IPv4 and IPv6. Use 0.0.0.0 if the kernel has no IPv6 at all.
listenAddress: "[::]"
clusterDomain: cluster.local

etcd:
  enabled: false
  port: 2379
temporal:
  enabled: false
  port: 7233

# The service NAME-client, which leads to the ready nodes.
service:
  type: ClusterIP
  annotations: {}

storage:
  # Kubernetes doesn't allow changing the size and the class after the installation.
  size: 50Gi
  className: ""
  # A larger size, which each pod requests for its volume when it starts. The class must allow volume expansion.
  enlargeTo: ""

# A node uses three quarters of its memory limit, and needs a limit of at least 512Mi.
resources:
  requests: {cpu: "2", memory: 4Gi}
  limits: {memory: 4Gi}

# Options and variables of `kvorum serve`, such as --changelog-retention=6h.
extraArgs: []
extraEnv: []

# In a rolling update, how long a node must be ready before the next one stops.
minReadySeconds: 30
# The longest time that a surplus pod has to hand over its data, and that other pods wait until they are safe to stop.
terminationGracePeriodSeconds: 3600
# Never run two nodes on one machine. Disable this only for experiments.
onePodPerMachine: true
# The affinity of the nodes' pods. The rule of onePodPerMachine is added to it.
affinity: {}

# These values apply to all pods.
nodeSelector: {}
tolerations: []
priorityClassName: ""
podAnnotations: {}
podLabels: {}
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}

backup:
  enabled: false
  # A URL such as s3://bucket/kvorum. With claimName, a directory in /backups.
  location: ""
  # An existing PersistentVolumeClaim, which is mounted at /backups.
  claimName: ""
  every: 15m
  fullEvery: 1d
  keep: 7d
  # Further options of `kvorum backup schedule`, such as --allow-unfinished.
  extraArgs: []
  # A secret with variables for the object storage, such as AWS_ACCESS_KEY_ID.
  envSecretName: ""
  # A secret with the file backup.key from `kvorum backup create-key`. Without it, backups are not encrypted.
  keySecretName: ""
  # A secret with the certificate of a user who may create backups. The default is the nodes' certificate.
  tlsSecretName: ""
  # An existing service account, for access to object storage without keys.
  serviceAccountName: ""
  affinity: {}
  resources:
    requests: {cpu: 100m, memory: 256Mi}

# `helm test` runs a linearizability test on the cluster.
test:
  seconds: 30
  # Further options of kvorum-jepsen, such as --all or --prefix=tests/.
  extraArgs: []
  # A secret with the certificate of a user who may write under the prefix. The default is the nodes' certificate.
  tlsSecretName: ""
  # An existing PersistentVolumeClaim for the reports. Without it, only the pod's log remains.
  claimName: ""
  resources:
    requests: {cpu: 100m, memory: 256Mi}

monitoring:
  # Create a PodMonitor and a PrometheusRule for the Prometheus Operator, and a ConfigMap with Grafana's dashboard.
  enabled: false
  # A secret with the certificate of a user with the grant `read cluster`. The default is NAME-user-prometheus.
  tlsSecretName: ""
  interval: 15s
  # The labels by which your Prometheus selects monitors and rules.
  labels: {}
