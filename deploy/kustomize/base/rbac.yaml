# Rendered from deploy/chart by `make manifests`; do not edit.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: colocation-advisor
  namespace: colocation-system
  labels:
    app.kubernetes.io/name: colocation-advisor
automountServiceAccountToken: false
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: colocation-advisor-webhook
  namespace: colocation-system
  labels:
    app.kubernetes.io/name: colocation-advisor
automountServiceAccountToken: false
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: colocation-advisor
  labels:
    app.kubernetes.io/name: colocation-advisor
rules:
- apiGroups:
  - ''
  resources:
  - namespaces
  - nodes
  - pods
  - services
  verbs:
  - get
  - list
  - watch
- apiGroups:
  - wp5.physics-faas.eu
  resources:
  - workflows
  verbs:
  - get
  - list
  - watch
- apiGroups:
  - authentication.k8s.io
  resources:
  - tokenreviews
  verbs:
  - create
- apiGroups:
  - authorization.k8s.io
  resources:
  - subjectaccessreviews
  verbs:
  - create
- apiGroups:
  - apps
  resources:
  - daemonsets
  - deployments
  - replicasets
  - statefulsets
  verbs:
  - get
  - list
- apiGroups:
  - batch
  resources:
  - cronjobs
  - jobs
  verbs:
  - get
  - list
- apiGroups:
  - serving.knative.dev
  resources:
  - services
  verbs:
  - get
  - list
- apiGroups:
  - ''
  resources:
  - limitranges
  - resourcequotas
  verbs:
  - list
- apiGroups:
  - autoscaling
  resources:
  - horizontalpodautoscalers
  verbs:
  - list
- apiGroups:
  - policy
  resources:
  - poddisruptionbudgets
  verbs:
  - list
- apiGroups:
  - autoscaling.k8s.io
  resources:
  - verticalpodautoscalers
  verbs:
  - list
- apiGroups:
  - argoproj.io
  resources:
  - rollouts
  verbs:
  - list
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: colocation-advisor-webhook
  labels:
    app.kubernetes.io/name: colocation-advisor
rules:
- apiGroups:
  - ''
  resources:
  - namespaces
  - nodes
  - pods
  - services
  verbs:
  - get
  - list
  - watch
- apiGroups:
  - wp5.physics-faas.eu
  resources:
  - workflows
  verbs:
  - get
  - list
  - watch
- apiGroups:
  - authentication.k8s.io
  resources:
  - tokenreviews
  verbs:
  - create
- apiGroups:
  - authorization.k8s.io
  resources:
  - subjectaccessreviews
  verbs:
  - create
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: colocation-advisor-editor
  labels:
    app.kubernetes.io/name: colocation-advisor
rules:
- apiGroups:
  - colocation.internal
  resources:
  - findings
  verbs:
  - get
- apiGroups:
  - colocation.internal
  resources:
  - controls
  verbs:
  - update
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: colocation-advisor-metrics-reader
  labels:
    app.kubernetes.io/name: colocation-advisor
rules:
- nonResourceURLs:
  - /metrics
  verbs:
  - get
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: colocation-advisor-viewer
  labels:
    app.kubernetes.io/name: colocation-advisor
rules:
- apiGroups:
  - colocation.internal
  resources:
  - findings
  verbs:
  - get
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: colocation-advisor
  labels:
    app.kubernetes.io/name: colocation-advisor
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: colocation-advisor
subjects:
- kind: ServiceAccount
  name: colocation-advisor
  namespace: colocation-system
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: colocation-advisor-webhook
  labels:
    app.kubernetes.io/name: colocation-advisor
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: colocation-advisor-webhook
subjects:
- kind: ServiceAccount
  name: colocation-advisor-webhook
  namespace: colocation-system
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: colocation-advisor-events
  labels:
    app.kubernetes.io/name: colocation-advisor
  namespace: default
rules:
- apiGroups:
  - ''
  resources:
  - events
  verbs:
  - create
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: colocation-advisor-events
  labels:
    app.kubernetes.io/name: colocation-advisor
  namespace: default
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: colocation-advisor-events
subjects:
- kind: ServiceAccount
  name: colocation-advisor
  namespace: colocation-system
