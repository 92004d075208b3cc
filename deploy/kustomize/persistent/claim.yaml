# Rendered from deploy/chart by `make manifests`; do not edit.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: colocation-advisor
  namespace: colocation-system
  labels:
    app.kubernetes.io/name: colocation-advisor
    app.kubernetes.io/component: writer
spec:
  accessModes:
  - ReadWriteOnce
  resources:
    requests:
      storage: 20Gi
