# Read the logs of OpenWhisk's invokers in the namespace "openwhisk"
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources:
- invoker-logs.yaml
