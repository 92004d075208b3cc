{{- $name := include "advisor.fullname" . }}
{{- if ne .Values.mode "scan" }}
{{- /* Roles for the clients of the API. The resources exist only in access reviews. A RoleBinding to the viewer grants one namespace. */}}
{{- $metrics := dict "nonResourceURLs" (list "/metrics") "verbs" (list "get") }}
{{- $read := dict "apiGroups" (list "colocation.internal") "resources" (list "findings") "verbs" (list "get") }}
{{- $change := dict "apiGroups" (list "colocation.internal") "resources" (list "controls") "verbs" (list "update") }}
{{- range $role, $rules := dict "metrics-reader" (list $metrics) "viewer" (list $read) "editor" (list $read $change) }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  {{- include "advisor.clusterMetadata" (list $ (print $name "-" $role)) | nindent 2 }}
  {{- if and (eq $role "viewer") $.Values.aggregateViewerRole }}
    rbac.authorization.k8s.io/aggregate-to-view: "true"
  {{- end }}
rules:
  {{- toYaml $rules | nindent 2 }}
{{- end }}
{{- end }}
