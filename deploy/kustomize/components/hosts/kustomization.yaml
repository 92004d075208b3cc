# Stream jobs: label and taint nodes for host pools
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources:
- ../../../hosts
- hosts.yaml
