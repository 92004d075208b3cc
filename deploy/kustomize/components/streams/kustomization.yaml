# Stream jobs: replace lost pods
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources:
- streams.yaml
patches:
- patch: "apiVersion: v1\nkind: ConfigMap\nmetadata:\n  name: colocation-advisor-regions\n  namespace: colocation-system\n"
