{{- $name := include "advisor.fullname" . }}
{{- if ne .Values.mode "scan" }}
{{- $bootstrap := print $name "-bootstrap" }}
{{- if ne .Values.certificates "none" }}
# The certificate controller creates the tokens and, unless cert-manager does, creates and renews the certificates.
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "advisor.metadata" (list $ $bootstrap) | nindent 2 }}
automountServiceAccountToken: false
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  {{- include "advisor.metadata" (list $ $bootstrap) | nindent 2 }}
rules:
  # RBAC cannot restrict "create" by name.
  - apiGroups: [""]
    resources: [secrets]
    verbs: [create]
  - apiGroups: [""]
    resources: [secrets]
    verbs: [get, update]
    resourceNames: [{{ $name }}-ca, {{ $name }}-tls, {{ $name }}-tokens]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  {{- include "advisor.metadata" (list $ $bootstrap) | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $bootstrap }}}
subjects:
  - {kind: ServiceAccount, name: {{ $bootstrap }}, namespace: {{ .Release.Namespace | quote }}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  {{- include "advisor.clusterMetadata" (list $ $bootstrap) | nindent 2 }}
rules:
  - apiGroups: [admissionregistration.k8s.io]
    resources: [mutatingwebhookconfigurations]
    verbs: [get, patch]
    resourceNames: [{{ $name }}]
---
{{ include "advisor.clusterRoleBinding" (list $ $bootstrap $bootstrap) }}
---
# The controller puts a token into the webhook's path, so that only the API server can call it.
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "advisor.metadata" (list $ (print $name "-admission-token")) | nindent 2 }}
data:
  COLOCATE_SERVE__ADMISSION_TOKEN_FILE: /etc/colocate/tokens/admission
  COLOCATE_SERVE__OPEN_ADMISSION: "false"
---
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "advisor.metadata" (list $ $bootstrap "bootstrap") | nindent 2 }}
spec:
  replicas: 1
  strategy: {type: Recreate}
  selector:
    matchLabels:
      {{- include "advisor.selectorLabels" (list . "bootstrap") | nindent 6 }}
  template:
    metadata:
      {{- include "advisor.podMetadata" (list . "bootstrap") | nindent 6 }}
    spec:
      serviceAccountName: {{ $bootstrap }}
      {{- include "advisor.podSpec" . | nindent 6 }}
      affinity:
        {{- include "advisor.affinity" . | nindent 8 }}
      containers:
        - name: bootstrap
          {{- include "advisor.container" . | nindent 10 }}
          args:
            - bootstrap
            - --namespace={{ .Release.Namespace }}
            - --secret-prefix={{ $name }}
            - --host={{ $name }}.{{ .Release.Namespace }}.svc
            - --host={{ $name }}-webhook.{{ .Release.Namespace }}.svc
            - --webhook={{ $name }}
            {{- if eq .Values.certificates "certManager" }}
            - --tokens-only
            {{- end }}
          env:
            {{- include "advisor.env" . | nindent 12 }}
          resources:
            {{- toYaml .Values.bootstrap.resources | nindent 12 }}
          volumeMounts:
            - {name: scratch, mountPath: /tmp}
            - {name: settings, mountPath: /etc/colocate/settings, readOnly: true}
      volumes:
        {{- include "advisor.volumes" . | nindent 8 }}
{{- end }}
{{- end }}
