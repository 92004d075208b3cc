# Built-in management of tokens and certificates
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources:
- certificates.yaml
patches:
# The certificate controller sets a secret path.
- target: {kind: MutatingWebhookConfiguration, name: colocation-advisor}
  patch: '[{"op": "remove", "path": "/webhooks/0/clientConfig/service/path"}]'
