# Allows processing elements to reach the region operators' API, and Prometheus and the advisor to reach their metrics.
# Change the selector of the last rule to the namespace that your Prometheus runs in.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: colocation-regions
spec:
  podSelector:
    matchLabels:
      app: streams
      svc: consistent-region-operator
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels:
              app: streams
              svc: pe
      ports:
        - port: 10000
          protocol: TCP
    - from:
        - namespaceSelector:
            matchLabels:
              kubernetes.io/metadata.name: monitoring
        - namespaceSelector:
            matchLabels:
              kubernetes.io/metadata.name: colocation-system
      ports:
        - port: 9696
          protocol: TCP
