# Rendered from deploy/chart by `make manifests`; do not edit.
apiVersion: v1
kind: ConfigMap
metadata:
  name: colocation-advisor-disks
  namespace: colocation-system
  labels:
    app.kubernetes.io/name: colocation-advisor
data:
  COLOCATE_DISKS__COLLECT: 'true'
  COLOCATE_DISKS__LIVE: 'true'
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: colocation-advisor-disks
  labels:
    app.kubernetes.io/name: colocation-advisor
rules:
- apiGroups:
  - csi-baremetal.dell.com
  resources:
  - availablecapacities
  - availablecapacityreservations
  - drives
  - volumes
  - logicalvolumegroups
  verbs:
  - get
  - list
  - watch
- apiGroups:
  - ''
  resources:
  - persistentvolumeclaims
  verbs:
  - get
  - list
  - watch
- apiGroups:
  - storage.k8s.io
  resources:
  - storageclasses
  - csinodes
  verbs:
  - get
  - list
  - watch
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: colocation-advisor-disks
  labels:
    app.kubernetes.io/name: colocation-advisor
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: colocation-advisor-disks
subjects:
- kind: ServiceAccount
  name: colocation-advisor
  namespace: colocation-system
- kind: ServiceAccount
  name: colocation-advisor-webhook
  namespace: colocation-system
