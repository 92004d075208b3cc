# There is no published image; see deploy/README.md for how to build one.
image: colocation-advisor:0.1.0

# Number of webhook replicas.
replicas: 2

# Size of the history volume.
storage: 20Gi

# Source of certificates: own (built in), certManager, or none (you create the Secret colocation-advisor-tls).
certificates: own

# Require webhook clients to present a certificate from the CA in the ConfigMap colocation-advisor-client-ca.
clientCertificates: false

# Scheduler of collection and training: builtIn (the writer) or cron (CronJobs on the writer's node).
schedule: builtIn

networkPolicies: true
serviceMonitor: false

# Each feature adds the permissions that it needs.
features:
  disks: false
  diskReservations: false
  hosts: false
  regions: false
  regionOperators: false

# colocate.toml
settings: |
  [store]
  path = "/var/lib/colocate/colocation.duckdb"
  control = "/var/lib/colocate/colocation.control.sqlite"
  snapshot = "/var/lib/colocate/colocation.snapshot"
  spool = "/var/lib/colocate/spool"

  [advice]
  mode = "observe"

  [serve]
  tls_cert = "/etc/colocate/tls/tls.crt"
  tls_key = "/etc/colocate/tls/tls.key"
  token_file = "/etc/colocate/tokens/token"
  replica_token_file = "/etc/colocate/tokens/replica"
  open_admission = true

  # The optional features enable these and add the permissions that they need.
  [disks]
  collect = false

  [regions]
  follow = false

  [[clusters]]
  name = "cluster"

  [clusters.kubernetes]

  [clusters.prometheus]
  url = "http://prometheus.monitoring:9090"

  # [clusters.openwhisk]
  # url = "https://openwhisk.example.org"
  #
  # [[clusters.openwhisk.namespaces]]
  # name = "guest"
  # key_file = "/etc/colocate/openwhisk/guest"
