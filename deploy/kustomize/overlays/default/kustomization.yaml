# Read-only installation with built-in certificate management.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
- ../../base
components:
- ../../components/certificates
- ../../components/network-policies
