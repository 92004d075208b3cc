# Rendered from deploy/chart by `make manifests`; do not edit.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: colocation-advisor-bootstrap
  namespace: colocation-system
  labels:
    app.kubernetes.io/name: colocation-advisor
automountServiceAccountToken: false
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: colocation-advisor-admission-token
  namespace: colocation-system
  labels:
    app.kubernetes.io/name: colocation-advisor
data:
  COLOCATE_SERVE__ADMISSION_TOKEN_FILE: /etc/colocate/tokens/admission
  COLOCATE_SERVE__OPEN_ADMISSION: 'false'
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: colocation-advisor-bootstrap
  labels:
    app.kubernetes.io/name: colocation-advisor
rules:
- apiGroups:
  - admissionregistration.k8s.io
  resources:
  - mutatingwebhookconfigurations
  verbs:
  - get
  - patch
  resourceNames:
  - colocation-advisor
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: colocation-advisor-bootstrap
  labels:
    app.kubernetes.io/name: colocation-advisor
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: colocation-advisor-bootstrap
subjects:
- kind: ServiceAccount
  name: colocation-advisor-bootstrap
  namespace: colocation-system
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: colocation-advisor-bootstrap
  namespace: colocation-system
  labels:
    app.kubernetes.io/name: colocation-advisor
rules:
- apiGroups:
  - ''
  resources:
  - secrets
  verbs:
  - create
- apiGroups:
  - ''
  resources:
  - secrets
  verbs:
  - get
  - update
  resourceNames:
  - colocation-advisor-ca
  - colocation-advisor-tls
  - colocation-advisor-tokens
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: colocation-advisor-bootstrap
  namespace: colocation-system
  labels:
    app.kubernetes.io/name: colocation-advisor
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: colocation-advisor-bootstrap
subjects:
- kind: ServiceAccount
  name: colocation-advisor-bootstrap
  namespace: colocation-system
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: colocation-advisor-bootstrap
  namespace: colocation-system
  labels:
    app.kubernetes.io/name: colocation-advisor
    app.kubernetes.io/component: bootstrap
spec:
  replicas: 1
  strategy:
    type: Recreate
  selector:
    matchLabels:
      app.kubernetes.io/name: colocation-advisor
      app.kubernetes.io/component: bootstrap
  template:
    metadata:
      labels:
        app.kubernetes.io/component: bootstrap
        app.kubernetes.io/name: colocation-advisor
        colocation.internal/ignore: 'true'
    spec:
      serviceAccountName: colocation-advisor-bootstrap
      automountServiceAccountToken: true
      enableServiceLinks: false
      securityContext:
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        runAsGroup: 10001
        runAsNonRoot: true
        runAsUser: 10001
        seccompProfile:
          type: RuntimeDefault
      containers:
      - name: bootstrap
        image: colocation-advisor:0.1.0
        imagePullPolicy: IfNotPresent
        terminationMessagePolicy: FallbackToLogsOnError
        securityContext:
          allowPrivilegeEscalation: false
          capabilities:
            drop:
            - ALL
          readOnlyRootFilesystem: true
        args:
        - bootstrap
        - --namespace=colocation-system
        - --secret-prefix=colocation-advisor
        - --host=colocation-advisor.colocation-system.svc
        - --host=colocation-advisor-webhook.colocation-system.svc
        - --webhook=colocation-advisor
        env:
        - name: COLOCATE_CONFIG
          value: /etc/colocate/settings/colocate.toml
        resources:
          limits:
            memory: 256Mi
          requests:
            cpu: 10m
            memory: 96Mi
        volumeMounts:
        - name: scratch
          mountPath: /tmp
        - name: settings
          mountPath: /etc/colocate/settings
          readOnly: true
      volumes:
      - name: scratch
        emptyDir: {}
      - name: settings
        configMap:
          name: colocation-advisor
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: colocation-advisor-bootstrap-webhook
  labels:
    app.kubernetes.io/name: colocation-advisor
spec:
  failurePolicy: Fail
  matchConditions:
  - name: account
    expression: request.userInfo.username == "system:serviceaccount:colocation-system:colocation-advisor-bootstrap"
  matchConstraints:
    resourceRules:
    - apiGroups:
      - admissionregistration.k8s.io
      apiVersions:
      - v1
      operations:
      - UPDATE
      resources:
      - mutatingwebhookconfigurations
  validations:
  - message: the certificate controller may change only the webhook's CA bundle and path
    expression: size(object.webhooks) == size(oldObject.webhooks) && dyn(object.metadata).?labels == dyn(oldObject.metadata).?labels
      && dyn(object.metadata).?annotations == dyn(oldObject.metadata).?annotations && dyn(object.metadata).?ownerReferences
      == dyn(oldObject.metadata).?ownerReferences && dyn(object.metadata).?finalizers == dyn(oldObject.metadata).?finalizers
      && object.webhooks.all(after, oldObject.webhooks.exists(before, after.name == before.name && dyn(after).?rules ==
      dyn(before).?rules && dyn(after).?namespaceSelector == dyn(before).?namespaceSelector && dyn(after).?objectSelector
      == dyn(before).?objectSelector && dyn(after).?matchConditions == dyn(before).?matchConditions && dyn(after).?matchPolicy
      == dyn(before).?matchPolicy && dyn(after).?failurePolicy == dyn(before).?failurePolicy && dyn(after).?sideEffects
      == dyn(before).?sideEffects && dyn(after).?timeoutSeconds == dyn(before).?timeoutSeconds && dyn(after).?reinvocationPolicy
      == dyn(before).?reinvocationPolicy && dyn(after).?admissionReviewVersions == dyn(before).?admissionReviewVersions
      && dyn(after).?clientConfig.?url == dyn(before).?clientConfig.?url && dyn(after).?clientConfig.?service.?name == dyn(before).?clientConfig.?service.?name
      && dyn(after).?clientConfig.?service.?namespace == dyn(before).?clientConfig.?service.?namespace && dyn(after).?clientConfig.?service.?port
      == dyn(before).?clientConfig.?service.?port))
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: colocation-advisor-bootstrap-secrets
  labels:
    app.kubernetes.io/name: colocation-advisor
spec:
  failurePolicy: Fail
  matchConditions:
  - name: account
    expression: request.userInfo.username == "system:serviceaccount:colocation-system:colocation-advisor-bootstrap"
  matchConstraints:
    resourceRules:
    - apiGroups:
      - ''
      apiVersions:
      - v1
      operations:
      - CREATE
      resources:
      - secrets
  validations:
  - message: the certificate controller may create only its own three Secrets, with the type Opaque
    expression: object.type == "Opaque" && object.metadata.name in ["colocation-advisor-ca", "colocation-advisor-tls", "colocation-advisor-tokens"]
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: colocation-advisor-bootstrap-webhook
  labels:
    app.kubernetes.io/name: colocation-advisor
spec:
  policyName: colocation-advisor-bootstrap-webhook
  validationActions:
  - Deny
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: colocation-advisor-bootstrap-secrets
  labels:
    app.kubernetes.io/name: colocation-advisor
spec:
  policyName: colocation-advisor-bootstrap-secrets
  validationActions:
  - Deny
