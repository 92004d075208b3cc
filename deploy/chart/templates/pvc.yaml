{{- $name := include "advisor.fullname" . }}
{{- if ne .Values.mode "scan" }}
{{- $claimName := include "advisor.claimName" . }}
{{- $existing := lookup "v1" "PersistentVolumeClaim" .Release.Namespace $claimName }}
{{- $class := .Values.persistence.storageClass }}
{{- /* A claim from chart 0.1 is not marked to be kept, so Helm would delete it if it left the release. */}}
{{- $unprefixed := lookup "v1" "PersistentVolumeClaim" .Release.Namespace .Chart.Name }}
{{- $unprotected := and (include "advisor.ownsUnprefixedClaim" .) (not (dig "metadata" "annotations" "helm.sh/resource-policy" "" $unprefixed)) }}
{{- if and $unprotected (ne $claimName .Chart.Name) }}
{{- fail (printf "persistence.existingClaim: Helm would delete the claim %s with the history; upgrade once without this value" .Chart.Name) }}
{{- end }}
{{- if or $unprotected (not .Values.persistence.existingClaim) }}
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
