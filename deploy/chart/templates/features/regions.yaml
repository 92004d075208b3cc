{{- $name := include "advisor.fullname" . }}
{{- $feature := print $name "-regions" }}
{{- if .Values.features.regions }}
# Read consistent regions for the history and the metrics.
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "advisor.metadata" (list $ $feature) | nindent 2 }}
data:
  COLOCATE_REGIONS__FOLLOW: "true"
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
{{- end }}
