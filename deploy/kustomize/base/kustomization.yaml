apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
- ../../workflows
- namespace.yaml
- rbac.yaml
- settings.yaml
- writer.yaml
- replicas.yaml
- services.yaml
- webhook.yaml
