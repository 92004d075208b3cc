{{- $name := include "advisor.fullname" . }}
{{- $feature := print $name "-invoker-logs" }}
{{- if .Values.features.invokerLogs }}
# Read the logs of OpenWhisk's invokers, which name the pod of each activation. The role covers their namespace only.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  {{- include "advisor.clusterMetadata" (list $ $feature) | nindent 2 }}
  namespace: {{ .Values.openwhisk.invokerNamespace | quote }}
rules:
  - apiGroups: [""]
    resources: [pods]
    verbs: [get, list]
  - apiGroups: [""]
    resources: [pods/log]
    verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  {{- include "advisor.clusterMetadata" (list $ $feature) | nindent 2 }}
  namespace: {{ .Values.openwhisk.invokerNamespace | quote }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $feature }}}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}, namespace: {{ .Release.Namespace | quote }}}
{{- end }}
