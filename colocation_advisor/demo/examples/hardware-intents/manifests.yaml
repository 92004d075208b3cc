apiVersion: apps/v1
kind: StatefulSet
metadata: {name: core}
spec:
  replicas: 2
  selector: {matchLabels: {app: core}}
  template:
    metadata:
      labels: {app: core}
    spec:
      containers:
      - name: main
        image: example
