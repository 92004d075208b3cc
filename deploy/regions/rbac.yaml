# Permissions of a region operator. Apply this file in the namespace of each job.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: colocation-regions
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: colocation-regions
rules:
  - apiGroups: [streams.ibm.com]
    resources: [streamscrs, streamscros, streamspes]
    verbs: [get, list, watch]
  - apiGroups: [streams.ibm.com]
    resources: [streamscrs/status, streamscros/status]
    verbs: [update]
  - apiGroups: [""]
    resources: [pods]
    verbs: [get, list, watch]
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    verbs: [get, create, update]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: colocation-regions
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: colocation-regions
subjects:
  - kind: ServiceAccount
    name: colocation-regions
