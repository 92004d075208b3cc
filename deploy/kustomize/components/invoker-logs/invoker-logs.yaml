# Rendered from deploy/chart by `make manifests`; do not edit.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: colocation-advisor-invoker-logs
  labels:
    app.kubernetes.io/name: colocation-advisor
  namespace: openwhisk
rules:
- apiGroups:
  - ''
  resources:
  - pods
  verbs:
  - get
  - list
- apiGroups:
  - ''
  resources:
  - pods/log
  verbs:
  - get
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: colocation-advisor-invoker-logs
  labels:
    app.kubernetes.io/name: colocation-advisor
  namespace: openwhisk
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: colocation-advisor-invoker-logs
subjects:
- kind: ServiceAccount
  name: colocation-advisor
  namespace: colocation-system
