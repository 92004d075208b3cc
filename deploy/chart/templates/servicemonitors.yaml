{{- $name := include "advisor.fullname" . }}
{{- if ne .Values.mode "scan" }}
{{- $reader := print $name "-metrics-reader" }}
{{- if .Values.serviceMonitor }}
# Prometheus scrapes with the token of an account that can only read metrics.
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "advisor.metadata" (list $ $reader) | nindent 2 }}
automountServiceAccountToken: false
---
apiVersion: v1
kind: Secret
metadata:
  {{- include "advisor.metadata" (list $ $reader) | nindent 2 }}
  annotations:
    kubernetes.io/service-account.name: {{ $reader }}
type: kubernetes.io/service-account-token
---
{{ include "advisor.clusterRoleBinding" (list $ $reader $reader) }}
{{- range $component, $service := dict "writer" $name "webhook" (print $name "-webhook") }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  {{- include "advisor.metadata" (list $ $service $component) | nindent 2 }}
    {{- with $.Values.monitoringLabels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  selector:
    matchLabels:
      {{- include "advisor.selectorLabels" (list $ $component) | nindent 6 }}
  namespaceSelector:
    matchNames: [{{ $.Release.Namespace | quote }}]
  endpoints:
    - port: https
      scheme: https
      path: /metrics
      interval: 30s
      # The advisor's labels describe workloads, not the scraped pod.
      honorLabels: true
      # The alerts select this job. No tenant's Service can have a name with a slash.
      relabelings:
        - {action: replace, targetLabel: job, replacement: "{{ $.Release.Namespace }}/{{ $service }}"}
      authorization:
        type: Bearer
        credentials: {name: {{ $reader }}, key: token}
      tlsConfig:
        serverName: {{ $service }}.{{ $.Release.Namespace }}.svc
        ca:
          secret: {name: {{ $name }}-tls, key: ca.crt}
      {{- if eq $component "webhook" }}
      # Keep only the metrics that are specific to a replica. The others duplicate the writer's.
      metricRelabelings:
        - action: keep
          sourceLabels: [__name__]
          regex: {{ join "|" (list
            "(go|process|python)_.*"
            "colocation_(webhook|replica|watch)_.*"
            "colocation_snapshot_(age_seconds|created_timestamp_seconds|failing|loads_total|load_failures_total)"
            "colocation_(decisions|decisions_dropped|rules_skipped|refusals|unauthorized_requests|serving_restarts)_total"
          ) | quote }}
      {{- end }}
{{- end }}
{{- end }}
{{- end }}
