# Require webhook clients to present a certificate
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources:
- client-certificates.yaml
