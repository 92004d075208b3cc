# Rendered from deploy/chart by `make manifests`; do not edit.
apiVersion: v1
kind: ConfigMap
metadata:
  name: colocation-advisor-admission-token
  namespace: colocation-system
  labels:
    app.kubernetes.io/name: colocation-advisor
data:
  COLOCATE_SERVE__ADMISSION_TOKEN_FILE: /etc/colocate/tokens/admission
  COLOCATE_SERVE__OPEN_ADMISSION: 'false'
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: colocation-advisor
  namespace: colocation-system
  labels:
    app.kubernetes.io/name: colocation-advisor
data:
  colocate.toml: |
    [advice]
      excluded_namespaces = ["kube-system", "kube-public", "kube-node-lease", "colocation-system"]
      mode = "observe"

    [alerts]
      slowdown_threshold = 0.25

    [[clusters]]
      name = "cluster"
      [clusters.kubernetes]
      [clusters.prometheus]
        url = "http://prometheus.monitoring:9090"

    [disks]
      collect = false

    [schedule]
      job_limit = "20m"

    [serve]
      kubernetes_auth = true
      open_admission = true
      replica_token_file = "/etc/colocate/tokens/replica"
      tls_cert = "/etc/colocate/tls/tls.crt"
      tls_key = "/etc/colocate/tls/tls.key"

    [store]
      max_size = "80%"
      path = "/var/lib/colocate/colocation.duckdb"

    [streams]
      collect = false
