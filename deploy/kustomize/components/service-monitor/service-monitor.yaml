# Rendered from deploy/chart by `make manifests`; do not edit.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: colocation-advisor-metrics-reader
  namespace: colocation-system
  labels:
    app.kubernetes.io/name: colocation-advisor
automountServiceAccountToken: false
---
apiVersion: v1
kind: Secret
metadata:
  name: colocation-advisor-metrics-reader
  namespace: colocation-system
  labels:
    app.kubernetes.io/name: colocation-advisor
  annotations:
    kubernetes.io/service-account.name: colocation-advisor-metrics-reader
type: kubernetes.io/service-account-token
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: colocation-advisor-metrics-reader
  labels:
    app.kubernetes.io/name: colocation-advisor
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: colocation-advisor-metrics-reader
subjects:
- kind: ServiceAccount
  name: colocation-advisor-metrics-reader
  namespace: colocation-system
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: colocation-advisor-webhook
  namespace: colocation-system
  labels:
    app.kubernetes.io/name: colocation-advisor
    app.kubernetes.io/component: webhook
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: colocation-advisor
      app.kubernetes.io/component: webhook
  namespaceSelector:
    matchNames:
    - colocation-system
  endpoints:
  - port: https
    scheme: https
    path: /metrics
    interval: 30s
    honorLabels: true
    authorization:
      type: Bearer
      credentials:
        name: colocation-advisor-metrics-reader
        key: token
    tlsConfig:
      serverName: colocation-advisor-webhook.colocation-system.svc
      ca:
        secret:
          name: colocation-advisor-tls
          key: ca.crt
    metricRelabelings:
    - action: keep
      sourceLabels:
      - __name__
      regex: (go|process|python)_.*|colocation_(webhook|replica|watch)_.*|colocation_snapshot_(age_seconds|created_timestamp_seconds|failing|loads_total|load_failures_total)|colocation_(decisions|decisions_dropped|rules_skipped|refusals|unauthorized_requests|serving_restarts)_total
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: colocation-advisor
  namespace: colocation-system
  labels:
    app.kubernetes.io/name: colocation-advisor
    app.kubernetes.io/component: writer
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: colocation-advisor
      app.kubernetes.io/component: writer
  namespaceSelector:
    matchNames:
    - colocation-system
  endpoints:
  - port: https
    scheme: https
    path: /metrics
    interval: 30s
    honorLabels: true
    authorization:
      type: Bearer
      credentials:
        name: colocation-advisor-metrics-reader
        key: token
    tlsConfig:
      serverName: colocation-advisor.colocation-system.svc
      ca:
        secret:
          name: colocation-advisor-tls
          key: ca.crt
