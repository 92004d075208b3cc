# Lets a region operator replace the pods of a job from `colocate streams submit`, and mark its PEs as connected.
# Apply this file in the namespace of each job, together with ../regions/rbac.yaml.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: colocation-streams
rules:
  - apiGroups: [streams.ibm.com]
    resources: [streamspes, streamspes/status]
    verbs: [patch]
  - apiGroups: [""]
    resources: [pods]
    verbs: [create, delete]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: colocation-streams
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: colocation-streams
subjects:
  - kind: ServiceAccount
    name: colocation-regions
