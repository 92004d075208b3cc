apiVersion: v1
kind: Pod
metadata:
  name: thumbnail
  namespace: openwhisk
  labels: {openwhisk/namespace: shop, openwhisk/action: thumbnail}  # The function that it runs.
spec:
  containers: [{name: main, image: example}]
