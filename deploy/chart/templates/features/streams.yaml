{{- $name := include "advisor.fullname" . }}
{{- if ne .Values.mode "scan" }}
{{- $feature := print $name "-streams" }}
{{- if .Values.features.streams }}
# Read consistent regions everywhere. Replace lost pods and run region operators only in `streams.namespaces`.
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "advisor.metadata" (list $ $feature) | nindent 2 }}
data:
  COLOCATE_STREAMS__COLLECT: "true"
  COLOCATE_STREAMS__NAMESPACES: {{ .Values.streams.namespaces | default list | toJson | quote }}
  COLOCATE_STREAMS__OPERATOR_IMAGE: {{ include "advisor.image" . | quote }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  {{- include "advisor.clusterMetadata" (list $ $feature) | nindent 2 }}
rules:
  - apiGroups: [streams.ibm.com]
    resources: [streamscrs]
    verbs: [get, list, watch]
---
{{ include "advisor.clusterRoleBinding" (list $ $feature $name) }}
---
# For users of `colocate streams`. Bind it with a RoleBinding in their namespace.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  {{- include "advisor.clusterMetadata" (list $ (print $feature "-user")) | nindent 2 }}
rules:
  - apiGroups: [""]
    resources: [pods, services]
    verbs: [get, list, create, delete]
  - apiGroups: [""]
    resources: [events]
    verbs: [create]
  - apiGroups: [streams.ibm.com]
    resources: [streamsjobs, streamspes, streamscrs, streamscros, hostpools]
    verbs: [get, list, create, update, patch, delete]
  - apiGroups: [streams.ibm.com]
    resources: [streamspes/status]
    verbs: [patch]
  - apiGroups: [apps]
    resources: [deployments]
    verbs: [list, delete]
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    verbs: [get, list, delete]
---
# For the same users, because a job is planned on the nodes. Bind it with a ClusterRoleBinding.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  {{- include "advisor.clusterMetadata" (list $ (print $feature "-planner")) | nindent 2 }}
rules:
  - apiGroups: [""]
    resources: [nodes]
    verbs: [list]
{{- range $namespace := .Values.streams.namespaces }}
---
{{ include "advisor.role" (list $ $feature $namespace $name $.Release.Namespace) }}
rules:
  - apiGroups: [""]
    resources: [pods]
    verbs: [create, delete]
  - apiGroups: [""]
    resources: [services]
    verbs: [get, list, create, update, delete]
  - apiGroups: [apps]
    resources: [deployments]
    verbs: [get, list, create, update, delete]
  - apiGroups: [streams.ibm.com]
    resources: [streamsjobs]
    verbs: [get, list]
  - apiGroups: [streams.ibm.com]
    resources: [streamscros]
    verbs: [list, watch]
  - apiGroups: [streams.ibm.com]
    resources: [streamspes]
    verbs: [get, list, create, patch]
  - apiGroups: [streams.ibm.com]
    resources: [streamspes/status]
    verbs: [patch]
  - apiGroups: [streams.ibm.com]
    resources: [hostpools]
    verbs: [get, create, update]
---
# The region operators' API has no credentials, so only their own namespace may reach it.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  {{- include "advisor.clusterMetadata" (list $ "colocation-regions") | nindent 2 }}
  namespace: {{ $namespace | quote }}
spec:
  podSelector:
    matchLabels: {app: streams, svc: consistent-region-operator}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector: {}
    - from:
        - namespaceSelector:
            matchLabels: {kubernetes.io/metadata.name: monitoring}
      ports:
        - {port: 9696, protocol: TCP}
---
# The account of the region operators in this namespace.
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "advisor.clusterMetadata" (list $ "colocation-regions") | nindent 2 }}
  namespace: {{ $namespace | quote }}
---
{{ include "advisor.role" (list $ "colocation-regions" $namespace "colocation-regions" $namespace) }}
rules:
  - apiGroups: [streams.ibm.com]
    resources: [streamscrs, streamscros, streamspes]
    verbs: [get, list, watch]
  - apiGroups: [streams.ibm.com]
    resources: [streamscrs/status, streamscros/status]
    verbs: [update]
  - apiGroups: [streams.ibm.com]
    resources: [streamspes, streamspes/status]
    verbs: [patch]
  - apiGroups: [""]
    resources: [pods]
    verbs: [get, list, watch, create, delete]
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    verbs: [get, create, update]
{{- end }}
{{- end }}
{{- end }}
