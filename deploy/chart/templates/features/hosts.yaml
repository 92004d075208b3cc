{{- $name := include "advisor.fullname" . }}
{{- $feature := print $name "-hosts" }}
{{- if .Values.features.hosts }}
# Label and taint nodes for the host pools of stream jobs.
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "advisor.metadata" (list $ $feature) | nindent 2 }}
data:
  COLOCATE_HOSTS__CHANGE_NODES: "true"
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  {{- include "advisor.clusterMetadata" (list $ $feature) | nindent 2 }}
rules:
  - apiGroups: [""]
    resources: [nodes]
    verbs: [get, list, patch]
  - apiGroups: [streams.ibm.com]
    resources: [hostpools]
    verbs: [get, list, create, patch, delete]
---
{{ include "advisor.clusterRoleBinding" (list $ $feature $name) }}
---
# For users who submit stream jobs. The chart does not bind this role.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  {{- include "advisor.clusterMetadata" (list $ (print $name "-stream-jobs")) | nindent 2 }}
rules:
  - apiGroups: [""]
    resources: [nodes]
    verbs: [list]
  - apiGroups: [""]
    resources: [pods]
    verbs: [list, create, delete]
  - apiGroups: [""]
    resources: [events]
    verbs: [create]
  - apiGroups: [streams.ibm.com]
    resources: [jobs]
    verbs: [get]
  - apiGroups: [streams.ibm.com]
    resources: [hostpools]
    verbs: [list]
{{- end }}
