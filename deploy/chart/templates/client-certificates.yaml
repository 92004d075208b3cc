{{- $name := include "advisor.fullname" . }}
{{- if ne .Values.mode "scan" }}
{{- if .Values.clientCertificates }}
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "advisor.metadata" (list $ (print $name "-client-certificates")) | nindent 2 }}
data:
  COLOCATE_SERVE__CLIENT_CA: /etc/colocate/client-ca/ca.crt
  COLOCATE_SERVE__CLIENT_NAMES: {{ .Values.clientNames | default list | toJson | quote }}
  COLOCATE_SERVE__OPEN_ADMISSION: "false"
{{- end }}
{{- end }}
