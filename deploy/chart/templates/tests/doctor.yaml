{{- $name := include "advisor.fullname" . }}
{{- if ne .Values.mode "scan" }}
{{- /* The pod has to fit next to the writer, whose node may be nearly full. It trains nothing. */}}
{{- $resources := dict "requests" (dict "cpu" "10m" "memory" "128Mi") "limits" ((.Values.resources | default dict).limits | default dict) }}
apiVersion: v1
kind: Pod
metadata:
  name: {{ $name }}-doctor
  namespace: {{ .Release.Namespace | quote }}
  {{- include "advisor.podMetadata" (list . "test") | nindent 2 }}
    helm.sh/hook: test
    helm.sh/hook-delete-policy: before-hook-creation
spec:
  {{- include "advisor.commandPodSpec" (list . "doctor" $resources (list "doctor")) | nindent 2 }}
{{- end }}
