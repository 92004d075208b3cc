{{- $name := include "advisor.fullname" . }}
{{- if ne .Values.mode "scan" }}
{{- /* `python -m dashboards.generate` writes the files. Their links lead to a local server. */}}
{{- $local := "http://localhost:8080" }}
{{- $url := include "advisor.url" . }}
{{- $anyJob := `job=~".*"` }}
{{- $job := ternary (printf `job=~"%s/%s(-webhook)?"` .Release.Namespace $name) $anyJob .Values.serviceMonitor }}
{{- if .Values.prometheusRule.enabled }}
{{- $rules := .Files.Get "files/rules.yaml" }}
{{- $nameAggressor := .Values.prometheusRule.nameAggressor }}
{{- if not (ternary $nameAggressor (not .Values.aggregateViewerRole) (kindIs "bool" $nameAggressor)) }}
{{- $rules = replace ".Labels.named_cause" ".Labels.cause" $rules }}
{{- end }}
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  {{- include "advisor.metadata" (list $ $name) | nindent 2 }}
    {{- with .Values.monitoringLabels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  {{- $rules | replace $local $url | replace $anyJob $job | nindent 2 }}
{{- end }}
{{- if .Values.dashboards.enabled }}
{{- $anyJobInJson := replace `"` `\"` $anyJob }}
{{- $jobInJson := replace `"` `\"` $job }}
{{- /* kubectl apply copies an object into an annotation of at most 256 KiB, which all dashboards together can exceed. */}}
{{- range $path, $_ := .Files.Glob "files/dashboards/*.json" }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "advisor.clusterMetadata" (list $ (print $name "-dashboard-" (base $path | trimSuffix ".json"))) | nindent 2 }}
    {{- with $.Values.dashboards.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
  namespace: {{ $.Values.dashboards.namespace | default $.Release.Namespace | quote }}
data:
  colocation-{{ base $path }}: {{ $.Files.Get $path | replace $local $url | replace $anyJobInJson $jobInJson | quote }}
{{- end }}
{{- end }}
{{- end }}
