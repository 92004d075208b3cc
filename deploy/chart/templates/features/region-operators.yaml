{{- $name := include "advisor.fullname" . }}
{{- $feature := print $name "-region-operators" }}
{{- if .Values.features.regionOperators }}
# Run an operator for each job with consistent regions.
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "advisor.metadata" (list $ $feature) | nindent 2 }}
data:
  COLOCATE_REGIONS__MANAGE: "true"
  COLOCATE_REGIONS__IMAGE: {{ include "advisor.image" . | quote }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  {{- include "advisor.clusterMetadata" (list $ $feature) | nindent 2 }}
rules:
  - apiGroups: [streams.ibm.com]
    resources: [streamscrs, streamscros]
    verbs: [get, list, watch]
  - apiGroups: [apps]
    resources: [deployments]
    verbs: [get, list, create, update, delete]
  - apiGroups: [""]
    resources: [services]
    verbs: [get, list, create, update, delete]
---
{{ include "advisor.clusterRoleBinding" (list $ $feature $name) }}
{{- end }}
