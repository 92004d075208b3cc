apiVersion: apps/v1
kind: Deployment
metadata: {name: journal, namespace: openwhisk}
spec:
  selector: {matchLabels: {app: journal}}
  template:
    metadata:
      labels: {app: journal, openwhisk/namespace: shop, openwhisk/action: journal}
    spec:
      containers: [{name: main, image: example}]
