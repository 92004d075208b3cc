# Consistent regions: read
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources:
- ../../../regions
- regions.yaml
