# Certificates from cert-manager, built-in tokens
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources:
- cert-manager.yaml
patches:
- patch: "apiVersion: admissionregistration.k8s.io/v1\nkind: MutatingWebhookConfiguration\nmetadata:\n  name: colocation-advisor\n\
    \  annotations:\n    cert-manager.io/inject-ca-from: colocation-system/colocation-advisor\n"
# The certificate controller sets a secret path.
- target: {kind: MutatingWebhookConfiguration, name: colocation-advisor}
  patch: '[{"op": "remove", "path": "/webhooks/0/clientConfig/service/path"}]'
