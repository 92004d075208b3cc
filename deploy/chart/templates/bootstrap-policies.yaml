{{- /* A binding, and its policy up to the rules, for one service account. Takes (list ROOT NAME ACCOUNT). */}}
{{- define "advisor.admissionPolicy" -}}
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  {{- include "advisor.clusterMetadata" (slice . 0 2) | nindent 2 }}
spec:
  policyName: {{ index . 1 }}
  validationActions: [Deny]
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  {{- include "advisor.clusterMetadata" (slice . 0 2) | nindent 2 }}
spec:
  failurePolicy: Fail
  matchConditions:
    - name: account
      expression: request.userInfo.username == "system:serviceaccount:{{ (first .).Release.Namespace }}:{{ last . }}"
{{- end }}

{{- $name := include "advisor.fullname" . }}
{{- if and (ne .Values.mode "scan") (ne .Values.certificates "none") }}
{{- $bootstrap := print $name "-bootstrap" }}
# RBAC cannot restrict a patch to some fields. With other rules and another address, a webhook would receive Secrets.
{{ include "advisor.admissionPolicy" (list $ (print $bootstrap "-webhook") $bootstrap) }}
  matchConstraints:
    resourceRules:
      - apiGroups: [admissionregistration.k8s.io]
        apiVersions: [v1]
        operations: [UPDATE]
        resources: [mutatingwebhookconfigurations]
  validations:
    - message: the certificate controller may change only the webhook's CA bundle and path
      expression: >-
        size(object.webhooks) == size(oldObject.webhooks)
        {{- range list "labels" "annotations" "ownerReferences" "finalizers" }}
        && dyn(object.metadata).?{{ . }} == dyn(oldObject.metadata).?{{ . }}
        {{- end }}
        && object.webhooks.all(after, oldObject.webhooks.exists(before, after.name == before.name
        {{- range list
          "rules" "namespaceSelector" "objectSelector" "matchConditions" "matchPolicy" "failurePolicy" "sideEffects"
          "timeoutSeconds" "reinvocationPolicy" "admissionReviewVersions" "clientConfig.?url"
          "clientConfig.?service.?name" "clientConfig.?service.?namespace" "clientConfig.?service.?port"
        }}
        && dyn(after).?{{ . }} == dyn(before).?{{ . }}
        {{- end }}))
---
# Kubernetes fills a Secret of the type service-account-token with the token of any account in the namespace.
{{ include "advisor.admissionPolicy" (list $ (print $bootstrap "-secrets") $bootstrap) }}
  matchConstraints:
    resourceRules:
      - {apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [secrets]}
  validations:
    - message: the certificate controller may create only its own three Secrets, with the type Opaque
      expression: >-
        object.type == "Opaque" && object.metadata.name in ["{{ $name }}-ca", "{{ $name }}-tls", "{{ $name }}-tokens"]
{{- end }}
