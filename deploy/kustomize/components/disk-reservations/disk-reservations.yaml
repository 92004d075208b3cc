# Rendered from deploy/chart by `make manifests`; do not edit.
apiVersion: v1
kind: ConfigMap
metadata:
  name: colocation-advisor-disk-reservations
  namespace: colocation-system
  labels:
    app.kubernetes.io/name: colocation-advisor
data:
  COLOCATE_DISKS__RESERVE: 'true'
  MY_POD_NAMESPACE: colocation-system
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: colocation-advisor-disk-reservations
  labels:
    app.kubernetes.io/name: colocation-advisor
rules:
- apiGroups:
  - csi-baremetal.dell.com
  resources:
  - availablecapacityreservations
  verbs:
  - create
  - update
- apiGroups:
  - csi-baremetal.dell.com
  resources:
  - availablecapacities
  verbs:
  - patch
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: colocation-advisor-disk-reservations
  labels:
    app.kubernetes.io/name: colocation-advisor
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: colocation-advisor-disk-reservations
subjects:
- kind: ServiceAccount
  name: colocation-advisor
  namespace: colocation-system
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: colocation-advisor-disk-reservations
  namespace: colocation-system
  labels:
    app.kubernetes.io/name: colocation-advisor
rules:
- apiGroups:
  - coordination.k8s.io
  resources:
  - leases
  verbs:
  - get
  - create
  - update
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: colocation-advisor-disk-reservations
  namespace: colocation-system
  labels:
    app.kubernetes.io/name: colocation-advisor
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: colocation-advisor-disk-reservations
subjects:
- kind: ServiceAccount
  name: colocation-advisor
  namespace: colocation-system
