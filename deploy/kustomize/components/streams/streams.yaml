# Rendered from deploy/chart by `make manifests`; do not edit.
apiVersion: v1
kind: ConfigMap
metadata:
  name: colocation-advisor-streams
  namespace: colocation-system
  labels:
    app.kubernetes.io/name: colocation-advisor
data:
  COLOCATE_STREAMS__MANAGE: 'true'
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: colocation-advisor-streams
  labels:
    app.kubernetes.io/name: colocation-advisor
rules:
- apiGroups:
  - ''
  resources:
  - pods
  verbs:
  - get
  - list
  - create
  - delete
- apiGroups:
  - streams.ibm.com
  resources:
  - streamsjobs
  verbs:
  - list
- apiGroups:
  - streams.ibm.com
  resources:
  - streamspes
  verbs:
  - get
  - list
  - create
  - patch
- apiGroups:
  - streams.ibm.com
  resources:
  - streamspes/status
  verbs:
  - patch
- apiGroups:
  - streams.ibm.com
  resources:
  - hostpools
  verbs:
  - list
  - create
  - patch
  - delete
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: colocation-advisor-streams-user
  labels:
    app.kubernetes.io/name: colocation-advisor
rules:
- apiGroups:
  - ''
  resources:
  - nodes
  verbs:
  - list
- apiGroups:
  - ''
  resources:
  - pods
  - services
  verbs:
  - get
  - list
  - create
  - delete
- apiGroups:
  - streams.ibm.com
  resources:
  - streamsjobs
  - streamspes
  - streamscrs
  - streamscros
  - hostpools
  verbs:
  - get
  - list
  - create
  - update
  - patch
  - delete
- apiGroups:
  - streams.ibm.com
  resources:
  - streamspes/status
  verbs:
  - patch
- apiGroups:
  - apps
  resources:
  - deployments
  verbs:
  - list
  - delete
- apiGroups:
  - coordination.k8s.io
  resources:
  - leases
  verbs:
  - list
  - delete
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: colocation-advisor-streams
  labels:
    app.kubernetes.io/name: colocation-advisor
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: colocation-advisor-streams
subjects:
- kind: ServiceAccount
  name: colocation-advisor
  namespace: colocation-system
