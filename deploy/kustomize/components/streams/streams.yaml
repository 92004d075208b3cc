# Rendered from deploy/chart by `make manifests`; do not edit.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: colocation-regions
  labels:
    app.kubernetes.io/name: colocation-advisor
  namespace: default
spec:
  podSelector:
    matchLabels:
      app: streams
      svc: consistent-region-operator
  policyTypes:
  - Ingress
  ingress:
  - from:
    - podSelector: {}
  - from:
    - namespaceSelector:
        matchLabels:
          kubernetes.io/metadata.name: monitoring
    ports:
    - port: 9696
      protocol: TCP
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: colocation-regions
  labels:
    app.kubernetes.io/name: colocation-advisor
  namespace: default
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: colocation-advisor-streams
  namespace: colocation-system
  labels:
    app.kubernetes.io/name: colocation-advisor
data:
  COLOCATE_STREAMS__COLLECT: 'true'
  COLOCATE_STREAMS__NAMESPACES: '["default"]'
  COLOCATE_STREAMS__OPERATOR_IMAGE: colocation-advisor:0.1.0
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: colocation-advisor-streams
  labels:
    app.kubernetes.io/name: colocation-advisor
rules:
- apiGroups:
  - streams.ibm.com
  resources:
  - streamscrs
  verbs:
  - get
  - list
  - watch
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
  - pods
  - services
  verbs:
  - get
  - list
  - create
  - delete
- apiGroups:
  - ''
  resources:
  - events
  verbs:
  - create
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
  - get
  - list
  - delete
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: colocation-advisor-streams-planner
  labels:
    app.kubernetes.io/name: colocation-advisor
rules:
- apiGroups:
  - ''
  resources:
  - nodes
  verbs:
  - list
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
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: colocation-advisor-streams
  labels:
    app.kubernetes.io/name: colocation-advisor
  namespace: default
rules:
- apiGroups:
  - ''
  resources:
  - pods
  verbs:
  - create
  - delete
- apiGroups:
  - ''
  resources:
  - services
  verbs:
  - get
  - list
  - create
  - update
  - delete
- apiGroups:
  - apps
  resources:
  - deployments
  verbs:
  - get
  - list
  - create
  - update
  - delete
- apiGroups:
  - streams.ibm.com
  resources:
  - streamsjobs
  verbs:
  - get
  - list
- apiGroups:
  - streams.ibm.com
  resources:
  - streamscros
  verbs:
  - list
  - watch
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
  - get
  - create
  - update
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: colocation-regions
  labels:
    app.kubernetes.io/name: colocation-advisor
  namespace: default
rules:
- apiGroups:
  - streams.ibm.com
  resources:
  - streamscrs
  - streamscros
  - streamspes
  verbs:
  - get
  - list
  - watch
- apiGroups:
  - streams.ibm.com
  resources:
  - streamscrs/status
  - streamscros/status
  verbs:
  - update
- apiGroups:
  - streams.ibm.com
  resources:
  - streamspes
  - streamspes/status
  verbs:
  - patch
- apiGroups:
  - ''
  resources:
  - pods
  verbs:
  - get
  - list
  - watch
  - create
  - delete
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
  name: colocation-advisor-streams
  labels:
    app.kubernetes.io/name: colocation-advisor
  namespace: default
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: colocation-advisor-streams
subjects:
- kind: ServiceAccount
  name: colocation-advisor
  namespace: colocation-system
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: colocation-regions
  labels:
    app.kubernetes.io/name: colocation-advisor
  namespace: default
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: colocation-regions
subjects:
- kind: ServiceAccount
  name: colocation-regions
  namespace: default
