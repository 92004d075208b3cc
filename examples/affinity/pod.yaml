apiVersion: v1
kind: Pod
metadata:
  name: journal
  namespace: openwhisk
  labels: {openwhisk/namespace: shop, openwhisk/action: journal}  # The function that it runs.
spec:
  containers: [{name: main, image: example}]
