# Collect and learn by CronJobs instead of the built-in scheduler
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources:
- cronjobs.yaml
