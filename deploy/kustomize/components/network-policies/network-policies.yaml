# Rendered from deploy/chart by `make manifests`; do not edit.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: colocation-advisor
  namespace: colocation-system
  labels:
    app.kubernetes.io/name: colocation-advisor
    app.kubernetes.io/component: writer
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: colocation-advisor
      app.kubernetes.io/component: writer
  policyTypes:
  - Ingress
  ingress:
  - ports:
    - port: 8443
      protocol: TCP
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: colocation-advisor-webhook
  namespace: colocation-system
  labels:
    app.kubernetes.io/name: colocation-advisor
    app.kubernetes.io/component: webhook
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: colocation-advisor
      app.kubernetes.io/component: webhook
  policyTypes:
  - Ingress
  ingress:
  - ports:
    - port: 8443
      protocol: TCP
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: colocation-advisor-bootstrap
  namespace: colocation-system
  labels:
    app.kubernetes.io/name: colocation-advisor
    app.kubernetes.io/component: bootstrap
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: colocation-advisor
      app.kubernetes.io/component: bootstrap
  policyTypes:
  - Ingress
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: colocation-advisor-jobs
  namespace: colocation-system
  labels:
    app.kubernetes.io/name: colocation-advisor
    app.kubernetes.io/component: jobs
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: colocation-advisor
      app.kubernetes.io/component: jobs
  policyTypes:
  - Ingress
