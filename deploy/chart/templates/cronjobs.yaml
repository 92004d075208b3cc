{{- $name := include "advisor.fullname" . }}
{{- if ne .Values.mode "scan" }}
{{- if eq .Values.schedule "cron" }}
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "advisor.metadata" (list $ (print $name "-cronjobs")) | nindent 2 }}
data:
  COLOCATE_SCHEDULE__BUILT_IN: "false"
{{- range list
  (dict "name" "collect" "schedule" "*/5 * * * *" "args" (list "collect"))
  (dict "name" "learn" "schedule" "*/15 * * * *" "args" (list "learn"))
}}
---
apiVersion: batch/v1
kind: CronJob
metadata:
  {{- include "advisor.metadata" (list $ (print $name "-" .name) "jobs") | nindent 2 }}
spec:
  schedule: {{ .schedule | quote }}
  concurrencyPolicy: Forbid
  startingDeadlineSeconds: 120
  successfulJobsHistoryLimit: 1
  failedJobsHistoryLimit: 3
  jobTemplate:
    spec:
      backoffLimit: 0
      activeDeadlineSeconds: 1200
      template:
        metadata:
          {{- include "advisor.podMetadata" (list $ "jobs") | nindent 10 }}
        spec:
          {{- include "advisor.commandPodSpec" (list $ "jobs" (include "advisor.writerResources" $ | fromJson) .args) | nindent 10 }}
{{- end }}
{{- end }}
{{- end }}
