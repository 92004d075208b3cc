# Rendered from deploy/chart by `make manifests`; do not edit.
apiVersion: v1
kind: Service
metadata:
  name: colocation-advisor-webhook
  namespace: colocation-system
  labels:
    app.kubernetes.io/name: colocation-advisor
    app.kubernetes.io/component: webhook
spec:
  selector:
    app.kubernetes.io/name: colocation-advisor
    app.kubernetes.io/component: webhook
  ports:
  - name: https
    port: 443
    targetPort: https
---
apiVersion: v1
kind: Service
metadata:
  name: colocation-advisor
  namespace: colocation-system
  labels:
    app.kubernetes.io/name: colocation-advisor
    app.kubernetes.io/component: writer
spec:
  selector:
    app.kubernetes.io/name: colocation-advisor
    app.kubernetes.io/component: writer
  ports:
  - name: https
    port: 443
    targetPort: https
