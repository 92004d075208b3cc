# Apply the directory persistent first. It is separate so that `kubectl delete -k` keeps the history and the Workflows.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
- settings.yaml
- manifests.yaml
