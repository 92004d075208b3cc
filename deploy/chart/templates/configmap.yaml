{{- $name := include "advisor.fullname" . }}
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "advisor.metadata" (list $ $name) | nindent 2 }}
data:
  colocate.toml: |
    {{- include "advisor.settings" . | nindent 4 }}
