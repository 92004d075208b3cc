# Rendered from deploy/chart by `make manifests`; do not edit.
apiVersion: v1
kind: ConfigMap
metadata:
  name: colocation-advisor-client-certificates
  namespace: colocation-system
  labels:
    app.kubernetes.io/name: colocation-advisor
data:
  COLOCATE_SERVE__CLIENT_CA: /etc/colocate/client-ca/ca.crt
  COLOCATE_SERVE__CLIENT_NAMES: '["kube-apiserver","system:kube-scheduler"]'
  COLOCATE_SERVE__OPEN_ADMISSION: 'false'
