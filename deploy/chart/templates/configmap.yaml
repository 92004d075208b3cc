{{- $name := include "advisor.fullname" . }}
{{- if ne .Values.mode "scan" }}
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "advisor.metadata" (list $ $name) | nindent 2 }}
data:
  colocate.toml: |
    {{- include "advisor.settings" . | nindent 4 }}
{{- end }}
