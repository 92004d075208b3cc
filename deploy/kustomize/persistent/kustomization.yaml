# Apply this directory first. Deleting it deletes the history and all Workflows.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
- ../../workflows
- namespace.yaml
- claim.yaml
