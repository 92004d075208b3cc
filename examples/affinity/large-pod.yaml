# This pod fits on both nodes of the demo's cluster before-fix, but only one of them really has the memory.
apiVersion: v1
kind: Pod
metadata:
  name: cache
  namespace: shop
spec:
  containers:
    - name: redis
      image: redis:7
      resources:
        requests:
          cpu: 100m
          memory: 3Gi
