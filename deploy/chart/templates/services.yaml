{{- $name := include "advisor.fullname" . }}
{{- if ne .Values.mode "scan" }}
{{- range $component, $service := dict "writer" $name "webhook" (print $name "-webhook") }}
---
apiVersion: v1
kind: Service
metadata:
  {{- include "advisor.metadata" (list $ $service $component) | nindent 2 }}
spec:
  selector:
    {{- include "advisor.selectorLabels" (list $ $component) | nindent 4 }}
  ports:
    - {name: https, port: 443, targetPort: https}
    {{- if and $.Values.traces.receive (eq $component "writer") }}
    - {name: otlp-http, port: 4318, targetPort: 4318, appProtocol: https}
    {{- end }}
{{- end }}
{{- end }}
