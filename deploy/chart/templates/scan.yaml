{{- $name := include "advisor.fullname" . }}
{{- if eq .Values.mode "scan" }}
{{- $args := list "scan" "--cache-dir=/tmp/cache" (print "--prometheus=" (required "mode=scan needs prometheus.url" .Values.prometheus.url)) }}
{{- with .Values.prometheus.tokenKey }}
{{- $args = append $args (print "--token-file=/etc/colocate/secrets/" .) }}
{{- end }}
{{- with .Values.prometheus.caKey }}
{{- $args = append $args (print "--ca-file=/etc/colocate/secrets/" .) }}
{{- end }}
{{- $claim := include "advisor.reportClaim" . }}
{{- if $claim }}
{{- $args = append $args "--html=/reports/report.html" }}
{{- end }}
{{- if and $claim (not .Values.scan.persistence.existingClaim) }}
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  {{- include "advisor.metadata" (list $ $claim "scan") | nindent 2 }}
  annotations:
    helm.sh/resource-policy: keep
spec:
  accessModes: [ReadWriteOnce]
  {{- with .Values.scan.persistence.storageClass }}
  storageClassName: {{ quote . }}
  {{- end }}
  resources:
    requests:
      storage: {{ .Values.scan.persistence.size | default "1Gi" | quote }}
---
{{- end }}
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "advisor.metadata" (list $ (print $name "-scan")) | nindent 2 }}
  {{- include "advisor.cloudIdentity" $ }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $name }}-scan
  labels:
    {{- include "advisor.labels" . | nindent 4 }}
rules:
  - {apiGroups: [""], resources: [pods, nodes, namespaces, services, limitranges, persistentvolumes, resourcequotas], verbs: [list]}
  - {apiGroups: [autoscaling], resources: [horizontalpodautoscalers], verbs: [list]}
  - {apiGroups: [apps], resources: [deployments, statefulsets, daemonsets, replicasets], verbs: [list]}
  - {apiGroups: [batch], resources: [cronjobs, jobs], verbs: [list]}
  - {apiGroups: [policy], resources: [poddisruptionbudgets], verbs: [list]}
  - {apiGroups: [scheduling.k8s.io], resources: [priorityclasses], verbs: [list]}
  - {apiGroups: [autoscaling.k8s.io], resources: [verticalpodautoscalers], verbs: [list]}
  - {apiGroups: [argoproj.io], resources: [rollouts], verbs: [list]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ $name }}-scan
  labels:
    {{- include "advisor.labels" . | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ $name }}-scan}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}-scan, namespace: {{ .Release.Namespace | quote }}}
---
apiVersion: batch/v1
kind: CronJob
metadata:
  {{- include "advisor.metadata" (list $ (print $name "-scan") "scan") | nindent 2 }}
spec:
  schedule: {{ .Values.scan.schedule | quote }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 1
      activeDeadlineSeconds: 14400
      template:
        metadata:
          {{- include "advisor.podMetadata" (list $ "scan") | nindent 10 }}
        spec:
          restartPolicy: Never
          serviceAccountName: {{ $name }}-scan
          {{- include "advisor.podSpec" . | nindent 10 }}
          affinity:
            {{- include "advisor.affinity" . | nindent 12 }}
          containers:
            - name: scan
              {{- include "advisor.container" . | nindent 14 }}
              args: {{ concat $args .Values.scan.args | toJson }}
              env: {{ .Values.extraEnv | default list | toJson }}
              resources: {{ include "advisor.writerResources" . }}
              volumeMounts:
                - {name: scratch, mountPath: /tmp}
                {{- if $claim }}
                - {name: reports, mountPath: /reports}
                {{- end }}
                {{- if .Values.existingSecret }}
                - {name: secrets, mountPath: /etc/colocate/secrets, readOnly: true}
                {{- end }}
          volumes:
            - {name: scratch, emptyDir: {}}
            {{- with $claim }}
            - {name: reports, persistentVolumeClaim: {claimName: {{ quote . }}}}
            {{- end }}
            {{- with .Values.existingSecret }}
            - {name: secrets, secret: {secretName: {{ . | quote }}}}
            {{- end }}
{{- end }}
