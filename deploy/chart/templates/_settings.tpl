{{/* The namespaces whose pods are never changed, as a JSON array. */}}
{{- define "advisor.excludedNamespaces" -}}
{{- $system := list "kube-system" "kube-public" "kube-node-lease" .Release.Namespace }}
{{- concat $system (dig "advice" "excluded_namespaces" list (.Values.settings | default dict)) | uniq | toJson }}
{{- end }}

{{/* The default settings. Optional features override some of them through their own ConfigMaps. */}}
{{- define "advisor.defaultSettings" -}}
store:
  path: /var/lib/colocate/colocation.duckdb
  max_size: 80%  # The rest of the volume is for the slices, the snapshot and temporary files.
advice:
  mode: {{ .Values.mode }}
schedule:
  job_limit: 20m  # Twice the default, because the writer gets half a core.
serve:
  tls_cert: /etc/colocate/tls/tls.crt
  tls_key: /etc/colocate/tls/tls.key
  kubernetes_auth: true
  replica_token_file: /etc/colocate/tokens/replica
  open_admission: true
disks:
  collect: false
streams:
  collect: false
alerts:
  slowdown_threshold: {{ .Values.prometheusRule.slowdownThreshold }}
clusters:
  - name: {{ .Values.clusterName | quote }}
    {{- if and .Values.openwhisk.url .Values.openwhisk.invokerNamespace }}
    kubernetes:
      function_namespaces: [{{ .Values.openwhisk.invokerNamespace | quote }}]
    {{- else }}
    kubernetes: {}
    {{- end }}
    {{- if .Values.prometheus.url }}
    prometheus:
      url: {{ .Values.prometheus.url | quote }}
      {{- with .Values.prometheus.tokenKey }}
      token_file: /etc/colocate/secrets/{{ . }}
      {{- end }}
      {{- with .Values.prometheus.caKey }}
      ca_file: /etc/colocate/secrets/{{ . }}
      {{- end }}
      {{- if .Values.serviceMonitor }}
      advisor_job: {{ printf "%s/%s" .Release.Namespace (include "advisor.fullname" .) | quote }}
      {{- end }}
      {{- if .Values.prometheusRule.enabled }}
      advisor_rules: true
      {{- end }}
    {{- end }}
    {{- if or .Values.traces.receive .Values.traces.existingClaim }}
    traces:
      {{- if .Values.traces.receive }}
      token_file: /etc/colocate/tokens/traces
      {{- end }}
      {{- if .Values.traces.existingClaim }}
      directory: /var/lib/traces
      {{- end }}
    {{- end }}
    {{- if .Values.openwhisk.url }}
    openwhisk:
      url: {{ .Values.openwhisk.url | quote }}
      {{- if .Values.features.invokerLogs }}
      invoker_namespace: {{ .Values.openwhisk.invokerNamespace | quote }}
      {{- end }}
      namespaces:
        {{- range .Values.openwhisk.namespaces }}
        - name: {{ . | quote }}
          key_file: /etc/colocate/secrets/{{ regexReplaceAll "[@ ]" . "_" }}
        {{- end }}
    {{- end }}
{{- end }}

{{/* The content of colocate.toml: the value `settings`, merged with the defaults. */}}
{{- define "advisor.settings" -}}
{{- $defaults := include "advisor.defaultSettings" . | fromYaml }}
{{- $custom := deepCopy (.Values.settings | default dict) }}
{{- include "advisor.prepareForToml" $custom }}
{{- with $custom.clusters }}
{{- $_ := set $custom "clusters" (prepend (rest .) (mergeOverwrite (first $defaults.clusters) (first .))) }}
{{- end }}
{{- $settings := mergeOverwrite $defaults $custom }}
{{- $_ := set $settings.advice "excluded_namespaces" (include "advisor.excludedNamespaces" . | fromJsonArray) }}
{{- if .Values.acrossNamespaces }}
{{- $_ := set $settings.advice "across_namespaces" (list "*") }}
{{- end }}
{{- toToml $settings }}
{{- end }}

{{/* Remove nulls, which TOML lacks, and restore the integers that Helm reads as floats. Changes the map in place. */}}
{{- define "advisor.prepareForToml" -}}
{{- range $key, $value := . }}
{{- if kindIs "invalid" $value }}
{{- $_ := unset $ $key }}
{{- else if kindIs "map" $value }}
{{- include "advisor.prepareForToml" $value }}
{{- else if kindIs "slice" $value }}
{{- range $value }}{{ if kindIs "map" . }}{{ include "advisor.prepareForToml" . }}{{ end }}{{ end }}
{{- else if and (kindIs "float64" $value) (eq (floor $value) $value) }}
{{- $_ := set $ $key (int64 $value) }}
{{- end }}
{{- end }}
{{- end }}
