{{- $name := include "advisor.fullname" . }}
{{- $feature := print $name "-streams" }}
{{- if .Values.features.streams }}
# Place stream jobs again and replace their pods when a pod or node is lost.
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "advisor.metadata" (list $ $feature) | nindent 2 }}
data:
  COLOCATE_STREAMS__MANAGE: "true"
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  {{- include "advisor.clusterMetadata" (list $ $feature) | nindent 2 }}
rules:
  - apiGroups: [""]
    resources: [pods]
    verbs: [get, list, create, delete]
  - apiGroups: [streams.ibm.com]
    resources: [streamsjobs]
    verbs: [list]
  - apiGroups: [streams.ibm.com]
    resources: [streamspes]
    verbs: [get, list, create, patch]
  - apiGroups: [streams.ibm.com]
    resources: [streamspes/status]
    verbs: [patch]
  - apiGroups: [streams.ibm.com]
    resources: [hostpools]
    verbs: [list, create, patch, delete]
---
{{ include "advisor.clusterRoleBinding" (list $ $feature $name) }}
---
# For users of `colocate streams`. The chart does not bind this role.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  {{- include "advisor.clusterMetadata" (list $ (print $name "-streams-user")) | nindent 2 }}
rules:
  - apiGroups: [""]
    resources: [nodes]
    verbs: [list]
  - apiGroups: [""]
    resources: [pods, services]
    verbs: [get, list, create, delete]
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
    verbs: [list, delete]
{{- end }}
