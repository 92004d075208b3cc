{{- $name := include "advisor.fullname" . }}
{{- if ne .Values.mode "scan" }}
{{- $existing := lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
# The writer collects, trains and serves the API. A StatefulSet never runs two of them at once.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "advisor.metadata" (list $ $name "writer") | nindent 2 }}
  {{- with include "advisor.functionNodes" . }}
  annotations:
    colocation.internal/function-nodes: {{ quote . }}
  {{- end }}
spec:
  serviceName: {{ $name }}
  replicas: 1
  {{- /* With OrderedReady, a pod that fails on invalid settings is not replaced once they are fixed. The field is immutable. */}}
  podManagementPolicy: {{ dig "spec" "podManagementPolicy" "Parallel" $existing }}
  selector:
    matchLabels:
      {{- include "advisor.selectorLabels" (list . "writer") | nindent 6 }}
  template:
    metadata:
      {{- include "advisor.podMetadata" (list . "writer") | nindent 6 }}
    spec:
      serviceAccountName: {{ $name }}
      {{- include "advisor.podSpec" . | nindent 6 }}
      affinity:
        {{- include "advisor.affinity" . | nindent 8 }}
      terminationGracePeriodSeconds: 60
      containers:
        - name: writer
          {{- include "advisor.container" . | nindent 10 }}
          {{- include "advisor.server" 8443 | nindent 10 }}
          env:
            {{- include "advisor.env" . | nindent 12 }}
          envFrom:
            {{- include "advisor.writerEnvFrom" . | trim | nindent 12 }}
          resources: {{ include "advisor.writerResources" . }}
          volumeMounts:
            {{- include "advisor.writerVolumeMounts" . | nindent 12 }}
            {{- include "advisor.serverVolumeMounts" . | nindent 12 }}
      volumes:
        {{- include "advisor.writerVolumes" . | nindent 8 }}
        {{- include "advisor.serverVolumes" . | nindent 8 }}
{{- end }}
