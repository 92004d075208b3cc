# Disks: create and confirm reservations
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources:
- disk-reservations.yaml
patches:
- patch: "apiVersion: v1\nkind: ConfigMap\nmetadata:\n  name: colocation-advisor-disks\n  namespace: colocation-system\n"
