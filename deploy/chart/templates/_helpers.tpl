{{- define "advisor.name" -}}
{{- default .Chart.Name .Values.nameOverride | trunc 63 | trimSuffix "-" }}
{{- end }}

{{/*
The prefix of all object names.
The limit of 41 characters leaves room for the suffix of a CronJob, whose name can have 52.

Every template starts with this name, so invalid values are reported here, before they can cause an obscure error.
*/}}
{{- define "advisor.fullname" -}}
{{- include "advisor.validate" . }}
{{- $name := include "advisor.name" . }}
{{- if .Values.fullnameOverride }}
{{- $name = .Values.fullnameOverride }}
{{- else if contains $name .Release.Name }}
{{- $name = .Release.Name }}
{{- else }}
{{- $name = printf "%s-%s" .Release.Name $name }}
{{- end }}
{{- if not (regexMatch "^[a-z][-a-z0-9]*$" $name) }}
{{- fail (printf "invalid values: %s is not a valid name for a Service: set fullnameOverride, or rename the release" $name) }}
{{- end }}
{{- $name | trunc 41 | trimSuffix "-" }}
{{- end }}

{{- define "advisor.claimName" -}}
{{- .Values.persistence.existingClaim | default (include "advisor.fullname" .) }}
{{- end }}

{{- define "advisor.labels" -}}
helm.sh/chart: {{ printf "%s-%s" .Chart.Name .Chart.Version | replace "+" "_" }}
app.kubernetes.io/name: {{ include "advisor.name" . }}
app.kubernetes.io/instance: {{ .Release.Name | quote }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
{{- end }}

{{/*
The labels that select the pods of a component. Takes (list ROOT COMPONENT).
Under the default name, which the Kustomize manifests use too, the selector has no instance.
*/}}
{{- define "advisor.selectorLabels" -}}
{{- $root := first . -}}
app.kubernetes.io/name: {{ include "advisor.name" $root }}
{{- if ne (include "advisor.fullname" $root) $root.Chart.Name }}
app.kubernetes.io/instance: {{ $root.Release.Name | quote }}
{{- end }}
app.kubernetes.io/component: {{ last . }}
{{- end }}

{{/* The name, namespace and labels of an object. Takes (list ROOT NAME) or (list ROOT NAME COMPONENT). */}}
{{- define "advisor.metadata" -}}
name: {{ index . 1 }}
namespace: {{ (first .).Release.Namespace | quote }}
labels:
  {{- include "advisor.labels" (first .) | nindent 2 }}
  {{- if eq (len .) 3 }}
  app.kubernetes.io/component: {{ last . }}
  {{- end }}
{{- end }}

{{/* The name and labels of a cluster-scoped object. Takes (list ROOT NAME). */}}
{{- define "advisor.clusterMetadata" -}}
name: {{ last . }}
labels:
  {{- include "advisor.labels" (first .) | nindent 2 }}
{{- end }}

{{/* The annotations of a service account that reads Prometheus. */}}
{{- define "advisor.cloudIdentity" -}}
{{- with (.Values.serviceAccount | default dict).annotations }}
  annotations:
    {{- range $key, $value := . }}
    {{ $key }}: {{ $value | quote }}
    {{- end }}
{{- end }}
{{- end }}

{{/* The address of the web UI. */}}
{{- define "advisor.url" -}}
{{- $host := .Values.ingress.enabled | default false | ternary .Values.ingress.host "localhost:8443" }}
{{- .Values.externalUrl | default (print "https://" $host) | trimSuffix "/" }}
{{- end }}

{{/* The claim with the report of the scan, or "" if it is not kept. */}}
{{- define "advisor.reportClaim" -}}
{{- $persistence := .Values.scan.persistence | default dict }}
{{- if $persistence.existingClaim }}
{{- $persistence.existingClaim }}
{{- else if $persistence.enabled }}
{{- include "advisor.fullname" . }}-scan
{{- end }}
{{- end }}

{{- define "advisor.image" -}}
{{- $tag := .Values.image.tag | default .Chart.AppVersion }}
{{- .Values.image.repository }}{{ hasPrefix "sha256:" (toString $tag) | ternary "@" ":" }}
{{- kindIs "float64" $tag | ternary (int64 $tag) $tag }}
{{- end }}

{{/* Bind the role of the same name to service accounts. Takes (list ROOT NAME ACCOUNT...). */}}
{{- define "advisor.clusterRoleBinding" -}}
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  {{- include "advisor.clusterMetadata" (slice . 0 2) | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ index . 1 }}}
subjects:
  {{- range slice . 2 }}
  - {kind: ServiceAccount, name: {{ . }}, namespace: {{ (first $).Release.Namespace | quote }}}
  {{- end }}
{{- end }}

{{/* A RoleBinding, and its Role up to the rules. Takes (list ROOT NAME NAMESPACE ACCOUNT ACCOUNT_NAMESPACE). */}}
{{- define "advisor.role" -}}
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  {{- include "advisor.clusterMetadata" (slice . 0 2) | nindent 2 }}
  namespace: {{ index . 2 | quote }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ index . 1 }}}
subjects:
  - {kind: ServiceAccount, name: {{ index . 3 }}, namespace: {{ index . 4 | quote }}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  {{- include "advisor.clusterMetadata" (slice . 0 2) | nindent 2 }}
  namespace: {{ index . 2 | quote }}
{{- end }}
