{{- $name := include "advisor.fullname" . }}
{{- if ne .Values.mode "scan" }}
# The certificate controller or cert-manager fills in the CA bundle.
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingWebhookConfiguration
metadata:
  {{- include "advisor.clusterMetadata" (list $ $name) | nindent 2 }}
    app.kubernetes.io/component: webhook
  annotations:
    {{- /* AKS would otherwise rewrite the namespaceSelector, and the next server-side apply would conflict with it. */}}
    admissions.enforcer/disabled: "true"
    {{- if eq .Values.certificates "certManager" }}
    cert-manager.io/inject-ca-from: {{ .Release.Namespace }}/{{ $name }}
    {{- end }}
webhooks:
  - name: pods.colocation.internal
    admissionReviewVersions: [v1]
    failurePolicy: Ignore
    timeoutSeconds: 2
    # Decisions are recorded, except those of dry runs.
    sideEffects: NoneOnDryRun
    # A second call for the same pod returns an empty patch.
    reinvocationPolicy: IfNeeded
    matchPolicy: Equivalent
    clientConfig:
      service:
        name: {{ $name }}-webhook
        namespace: {{ .Release.Namespace | quote }}
        {{- /* Otherwise the certificate controller sets a secret path, which an upgrade must not overwrite. */}}
        {{- if eq .Values.certificates "none" }}
        path: /mutate
        {{- end }}
        port: 443
    rules:
      - operations: [CREATE]
        apiGroups: [""]
        apiVersions: [v1]
        resources: [pods]
        scope: Namespaced
    namespaceSelector:
      matchExpressions:
        - key: kubernetes.io/metadata.name
          operator: NotIn
          values: {{ include "advisor.excludedNamespaces" . }}
        - {key: colocation.internal/ignore, operator: DoesNotExist}
        - {key: kubernetes.azure.com/managedby, operator: NotIn, values: [aks]}
    objectSelector:
      matchExpressions:
        - {key: app.kubernetes.io/name, operator: NotIn, values: [{{ .Chart.Name }}]}
        - {key: colocation.internal/ignore, operator: DoesNotExist}
{{- end }}
