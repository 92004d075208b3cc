{{- $name := include "advisor.fullname" . }}
{{- if ne .Values.mode "scan" }}
{{- /*
Without `allowedClients`, the serving port is open to all sources, because the API server has no portable address.
Egress is not restricted, because the data sources can be anywhere.
*/}}
{{- if .Values.networkPolicies }}
{{- range $component := list "writer" "webhook" "bootstrap" "jobs" }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  {{- include "advisor.metadata" (list $ (eq $component "writer" | ternary $name (print $name "-" $component)) $component) | nindent 2 }}
spec:
  podSelector:
    matchLabels:
      {{- include "advisor.selectorLabels" (list $ $component) | nindent 6 }}
  policyTypes: [Ingress]
  {{- if has $component (list "writer" "webhook") }}
  ingress:
    - ports:
        - {port: {{ eq $component "webhook" | ternary $.Values.webhook.port 8443 }}, protocol: TCP}
        {{- if and $.Values.traces.receive (eq $component "writer") }}
        - {port: 4318, protocol: TCP}
        {{- end }}
      {{- with $.Values.allowedClients }}
      from:
        - podSelector:
            matchLabels:
              app.kubernetes.io/name: {{ include "advisor.name" $ }}
        {{- toYaml . | nindent 8 }}
      {{- end }}
  {{- end }}
{{- end }}
{{- end }}
{{- end }}
