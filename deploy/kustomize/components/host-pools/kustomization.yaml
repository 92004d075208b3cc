# Let the stream jobs in the namespace "default" label and taint offered nodes
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources:
- host-pools.yaml
patches:
- patch: "apiVersion: v1\nkind: ConfigMap\nmetadata:\n  name: colocation-advisor-streams\n  namespace: colocation-system\n"
