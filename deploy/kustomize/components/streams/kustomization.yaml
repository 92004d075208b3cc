# Run stream jobs in the namespace "default"
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources:
- ../../../hosts
- ../../../regions
- streams.yaml
