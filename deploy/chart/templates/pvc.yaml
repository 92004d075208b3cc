{{- $name := include "advisor.fullname" . }}
{{- if ne .Values.mode "scan" }}
{{- $claimName := include "advisor.claimName" . }}
{{- $existing := lookup "v1" "PersistentVolumeClaim" .Release.Namespace $claimName }}
{{- $class := .Values.persistence.storageClass }}
{{- if not .Values.persistence.existingClaim }}
{{- if and $existing $class (ne (trimAll "-" $class) (dig "spec" "storageClassName" "" $existing)) }}
{{- fail (printf "persistence.storageClass: the class of the existing claim %s cannot be changed" $claimName) }}
{{- end }}
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  {{- include "advisor.metadata" (list $ $claimName "writer") | nindent 2 }}
  annotations:
    helm.sh/resource-policy: keep
spec:
  accessModes: [ReadWriteOnce]
  {{- if $class }}
  storageClassName: {{ trimAll "-" $class | quote }}
  {{- else if hasKey ($existing.spec | default dict) "storageClassName" }}
  storageClassName: {{ $existing.spec.storageClassName | quote }}
  {{- end }}
  resources:
    requests:
      storage: {{ .Values.persistence.size | default (dig "spec" "resources" "requests" "storage" "20Gi" $existing) | quote }}
{{- end }}
{{- end }}
