# For clusters with cert-manager and the Prometheus operator.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
- ../../base
components:
- ../../components/cert-manager
- ../../components/network-policies
- ../../components/service-monitor
