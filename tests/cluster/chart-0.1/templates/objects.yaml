apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: colocation-advisor}
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests: {storage: {{ .Values.storage }}}
{{- range $component, $suffix := dict "writer" "" "webhook" "-webhook" "bootstrap" "-bootstrap" }}
{{- $labels := dict "app.kubernetes.io/name" "colocation-advisor" "app.kubernetes.io/component" $component | toJson }}
---
apiVersion: apps/v1
kind: {{ if $suffix }}Deployment{{ else }}StatefulSet{{ end }}
metadata: {name: colocation-advisor{{ $suffix }}}
spec:
  {{- if not $suffix }}
  serviceName: colocation-advisor
  {{- end }}
  {{- if eq $component "bootstrap" }}
  strategy: {type: Recreate}
  {{- end }}
  selector: {matchLabels: {{ $labels }}}
  template:
    metadata: {labels: {{ $labels }}}
    spec:
      containers:
        - {name: {{ $component }}, image: {{ $.Values.image | quote }}}
{{- end }}
