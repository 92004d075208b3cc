# Rendered from deploy/chart by `make manifests`; do not edit.
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingWebhookConfiguration
metadata:
  name: colocation-advisor
  labels:
    app.kubernetes.io/name: colocation-advisor
    app.kubernetes.io/component: webhook
webhooks:
- name: pods.colocation.internal
  admissionReviewVersions:
  - v1
  failurePolicy: Ignore
  timeoutSeconds: 2
  sideEffects: NoneOnDryRun
  reinvocationPolicy: IfNeeded
  matchPolicy: Equivalent
  clientConfig:
    service:
      name: colocation-advisor-webhook
      namespace: colocation-system
      path: /mutate
      port: 443
  rules:
  - operations:
    - CREATE
    apiGroups:
    - ''
    apiVersions:
    - v1
    resources:
    - pods
    scope: Namespaced
  namespaceSelector:
    matchExpressions:
    - key: kubernetes.io/metadata.name
      operator: NotIn
      values:
      - kube-system
      - kube-public
      - kube-node-lease
      - colocation-system
    - key: colocation.internal/ignore
      operator: DoesNotExist
  objectSelector:
    matchExpressions:
    - key: app.kubernetes.io/name
      operator: NotIn
      values:
      - colocation-advisor
    - key: colocation.internal/ignore
      operator: DoesNotExist
