{{- $name := include "advisor.fullname" . }}
{{- if ne .Values.mode "scan" }}
{{- $feature := print $name "-disks" }}
{{- if .Values.features.disks }}
# Read drives, volumes and claims for the history, the webhook and the scheduler extender.
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "advisor.metadata" (list $ $feature) | nindent 2 }}
data:
  COLOCATE_DISKS__COLLECT: "true"
  COLOCATE_DISKS__LIVE: "true"
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  {{- include "advisor.clusterMetadata" (list $ $feature) | nindent 2 }}
rules:
  - apiGroups: [csi-baremetal.dell.com]
    resources: [availablecapacities, availablecapacityreservations, drives, volumes, logicalvolumegroups]
    verbs: [get, list, watch]
  - apiGroups: [""]
    resources: [persistentvolumeclaims]
    verbs: [get, list, watch]
  - apiGroups: [storage.k8s.io]
    resources: [storageclasses, csinodes]
    verbs: [get, list, watch]
---
{{ include "advisor.clusterRoleBinding" (list $ $feature $name (print $name "-webhook")) }}
{{- end }}
{{- end }}
