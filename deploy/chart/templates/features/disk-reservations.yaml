{{- $name := include "advisor.fullname" . }}
{{- if ne .Values.mode "scan" }}
{{- $feature := print $name "-disk-reservations" }}
{{- if .Values.features.diskReservations }}
# Create and confirm disk reservations in place of csi-baremetal's controller.
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "advisor.metadata" (list $ $feature) | nindent 2 }}
data:
  COLOCATE_DISKS__RESERVE: "true"
  MY_POD_NAMESPACE: {{ .Release.Namespace | quote }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  {{- include "advisor.clusterMetadata" (list $ $feature) | nindent 2 }}
rules:
  - apiGroups: [csi-baremetal.dell.com]
    resources: [availablecapacityreservations]
    verbs: [create, update]
  - apiGroups: [csi-baremetal.dell.com]
    resources: [availablecapacities]
    verbs: [patch]
---
{{ include "advisor.clusterRoleBinding" (list $ $feature $name) }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  {{- include "advisor.metadata" (list $ $feature) | nindent 2 }}
rules:
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    verbs: [get, create, update]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  {{- include "advisor.metadata" (list $ $feature) | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $feature }}}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}, namespace: {{ .Release.Namespace | quote }}}
{{- end }}
{{- end }}
