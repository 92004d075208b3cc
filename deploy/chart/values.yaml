# How the webhook treats new pods: observe (change nothing), declared (apply only declared requirements), prefer or require.
# With scan, the chart installs no webhook and no history, only a CronJob that runs `colocate scan`.
mode: observe

# Let the webhook keep a pod away from workloads in other namespaces. Its terms then name those workloads.
# To allow that only for some namespaces, list them in `settings.advice.across_namespaces` instead.
acrossNamespaces: false

# Only with `mode: scan`.
scan:
  schedule: "0 6 * * 1"
  # Further options of `colocate scan`, such as [--days=1, --output=json].
  args: []
  # Keep the latest report as report.html on a volume, which `helm uninstall` keeps too.
  persistence:
    enabled: false
    size: 1Gi
    storageClass: ""
    existingClaim: ""

prometheus:
  # A server that scrapes cAdvisor and node-exporter.
  url: http://prometheus.monitoring:9090
  # Keys of `existingSecret` that hold a bearer token and a CA bundle, if the server needs them.
  tokenKey: ""
  caKey: ""

# Only for clusters that run OpenWhisk.
openwhisk:
  url: ""
  # OpenWhisk namespaces to collect. `existingSecret` holds the API key of each one under its name,
  # with _ for each @ or space.
  namespaces: []
  # The Kubernetes namespace of the invokers and their action pods.
  invokerNamespace: openwhisk

# A Secret with credentials for the data sources. Its keys become files in /etc/colocate/secrets.
existingSecret: ""

# The name under which the history is stored. A new name starts a new history.
clusterName: cluster

# Any setting from docs/reference/settings.md, merged with the chart's defaults. The first entry of `clusters` is merged
# with the values above. The result is stored in a ConfigMap, so keep credentials in `existingSecret`.
settings: {}
#  advice:
#    namespaces: {shop: prefer}
#  clusters:
#    - prometheus:
#        match: cluster="production"

# There is no published image. deploy/README.md explains how to build one.
image:
  repository: colocation-advisor
  # A tag or a digest (sha256:...). Defaults to the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

nameOverride: ""
fullnameOverride: ""

# The history volume. `helm uninstall` keeps it, and a new release with the same name uses it again.
persistence:
  # Defaults to the size of the release's existing claim, or else to 20Gi.
  size: ""
  # Defaults to the cluster's default class. "-" selects no class.
  storageClass: ""
  existingClaim: ""

traces:
  # Receive OpenTelemetry spans by OTLP/HTTP on port 4318 of the writer's Service; see docs/how-to/traces.md.
  receive: false
  # Or the claim of a volume to which a Collector writes them. It must be ReadWriteMany, unless both pods share a node.
  existingClaim: ""

# Number of webhook replicas. There is always one writer.
replicaCount: 2

# Resources of the writer, which collects and trains, and of the CronJobs. docs/explanation/scale.md helps with sizing.
# The CPU limit leaves half a core to pods without a CPU request, which would otherwise stall during a training.
# It does not apply if you request more. On nodes with one core, also add values-small-nodes.yaml.
resources:
  requests: {cpu: 100m, memory: 768Mi}
  limits: {cpu: 500m, memory: 4Gi}

webhook:
  # The port of the replicas. A private GKE cluster needs 10250, or a firewall rule for this port.
  port: 8443
  # Avoid a CPU limit here, because throttling delays the creation of pods.
  resources:
    requests: {cpu: 100m, memory: 256Mi}
    limits: {memory: 1Gi}

# The controller that creates tokens and certificates.
bootstrap:
  resources:
    requests: {cpu: 10m, memory: 96Mi}
    limits: {memory: 256Mi}

serviceAccount:
  # For the account that reads Prometheus: the cloud identity with which it logs in to a hosted service.
  annotations: {}

# These values apply to all pods.
podAnnotations: {}
podLabels: {}
priorityClassName: ""
nodeSelector: {}
tolerations: []
# By default, the pods prefer nodes that are no OpenWhisk invokers, and that ran no action at the time of the installation.
affinity: {}
extraEnv: []
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  # Otherwise, each start would make the private files on the volume accessible to the group.
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: [ALL]

# Source of certificates: own (built in), certManager, or none (you create the Secrets NAME-tls and NAME-tokens).
certificates: own

# Require webhook clients to present a certificate from the CA in the ConfigMap NAME-client-ca.
clientCertificates: false
# The common names or DNS names of which that certificate must have one. An empty list accepts any name.
clientNames: [kube-apiserver, "system:kube-scheduler"]

# Add the viewer role to the built-in roles view, edit and admin. Whoever has one of them in a namespace can then read its
# findings, and its admin can bind the viewer role. Whoever has one in the whole cluster can read all findings.
aggregateViewerRole: false

# Scheduler of collection and training: builtIn (the writer) or cron (CronJobs on the writer's node).
schedule: builtIn

networkPolicies: true
# If not empty, only these NetworkPolicy peers can reach the webhook and the API. List the API server, Prometheus and any sender of traces.
allowedClients: []
#  - ipBlock: {cidr: 10.0.0.0/28}
#  - namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: monitoring}}

# Create ServiceMonitors for the Prometheus operator.
serviceMonitor: false

# Create a PrometheusRule with the alerts.
prometheusRule:
  enabled: false
  # A slowdown alerts if it has added this fraction to the time of all requests of a service over 60 minutes.
  slowdownThreshold: 0.25
  # Name culprits and suspects in alerts. Set it to false if you send alerts to tenants who must not see each other.
  # With auto, it is true unless `aggregateViewerRole` gives teams access.
  nameAggressor: auto

# The labels by which your Prometheus selects ServiceMonitors and rules, such as {release: kube-prometheus-stack}.
# `helm test` fails if Prometheus has not picked them up.
monitoringLabels: {}

# Create a ConfigMap with the dashboards for Grafana's sidecar.
dashboards:
  enabled: false
  labels: {grafana_dashboard: "1"}
  # A namespace that the sidecar watches. Defaults to the release's.
  namespace: ""

# Expose the web UI and the API.
ingress:
  enabled: false
  host: ""
  className: ""
  # The Secret with the host's certificate. Defaults to the controller's certificate.
  tlsSecret: ""
  # The advisor serves only HTTPS. Other controllers need another annotation for that.
  annotations: {nginx.ingress.kubernetes.io/backend-protocol: HTTPS}

# The address of the web UI in alerts and dashboards. Defaults to the Ingress, or else to that of a port-forward.
externalUrl: ""

# Each feature adds the permissions that it needs.
features:
  invokerLogs: false
  disks: false
  diskReservations: false
  streams: false

# Only with `features.streams`.
streams:
  # Existing namespaces in which the advisor replaces the pods of stream jobs and runs their region operators.
  namespaces: []
  # Those of them whose jobs may label and taint the nodes that have the label streams.ibm.com/offered=true.
  poolNamespaces: []
