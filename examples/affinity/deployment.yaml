apiVersion: apps/v1
kind: Deployment
metadata: {name: thumbnail, namespace: openwhisk}
spec:
  selector: {matchLabels: {app: thumbnail}}
  template:
    metadata:
      labels: {app: thumbnail, openwhisk/namespace: shop, openwhisk/action: thumbnail}
    spec:
      containers: [{name: main, image: example}]
