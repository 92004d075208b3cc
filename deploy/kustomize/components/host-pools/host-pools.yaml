# Rendered from deploy/chart by `make manifests`; do not edit.
apiVersion: v1
kind: ConfigMap
metadata:
  name: colocation-advisor-host-pools
  namespace: colocation-system
  labels:
    app.kubernetes.io/name: colocation-advisor
data:
  COLOCATE_STREAMS__POOL_NAMESPACES: '["default"]'
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: colocation-advisor-host-pools
  labels:
    app.kubernetes.io/name: colocation-advisor
rules:
- apiGroups:
  - ''
  resources:
  - nodes
  verbs:
  - patch
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: colocation-advisor-host-pools
  labels:
    app.kubernetes.io/name: colocation-advisor
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: colocation-advisor-host-pools
subjects:
- kind: ServiceAccount
  name: colocation-advisor
  namespace: colocation-system
