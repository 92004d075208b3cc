{{- $name := include "advisor.fullname" . }}
{{- if ne .Values.mode "scan" }}
{{- $feature := print $name "-host-pools" }}
{{- with .Values.streams.poolNamespaces }}
# Label and taint nodes for the host pools of stream jobs. Nodes are cluster-scoped, so this needs a ClusterRole.
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "advisor.metadata" (list $ $feature) | nindent 2 }}
data:
  COLOCATE_STREAMS__POOL_NAMESPACES: {{ toJson . | quote }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  {{- include "advisor.clusterMetadata" (list $ $feature) | nindent 2 }}
rules:
  - apiGroups: [""]
    resources: [nodes]
    verbs: [patch]
---
{{ include "advisor.clusterRoleBinding" (list $ $feature $name) }}
{{- end }}
{{- end }}
