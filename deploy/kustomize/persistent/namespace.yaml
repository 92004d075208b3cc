apiVersion: v1
kind: Namespace
metadata:
  name: colocation-system
  labels:
    colocation.internal/ignore: 'true'
    pod-security.kubernetes.io/enforce: restricted
    pod-security.kubernetes.io/warn: restricted
