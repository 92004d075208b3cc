{{- $name := include "advisor.fullname" . }}
{{- if ne .Values.mode "scan" }}
apiVersion: v1
kind: Pod
metadata:
  name: {{ $name }}-doctor
  namespace: {{ .Release.Namespace | quote }}
  {{- include "advisor.podMetadata" (list . "test") | nindent 2 }}
    helm.sh/hook: test
    helm.sh/hook-delete-policy: before-hook-creation
spec:
  {{- include "advisor.commandPodSpec" (list . "doctor" (list "doctor")) | nindent 2 }}
{{- end }}
