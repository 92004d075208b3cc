{{- $name := include "advisor.fullname" . }}
{{- if ne .Values.mode "scan" }}
{{- $feature := print $name "-invoker-logs" }}
{{- if .Values.features.invokerLogs }}
# Read the logs of OpenWhisk's invokers, which name the pod of each activation. The role covers their namespace only.
{{ include "advisor.role" (list $ $feature .Values.openwhisk.invokerNamespace $name .Release.Namespace) }}
rules:
  - apiGroups: [""]
    resources: [pods]
    verbs: [get, list]
  - apiGroups: [""]
    resources: [pods/log]
    verbs: [get]
{{- end }}
{{- end }}
