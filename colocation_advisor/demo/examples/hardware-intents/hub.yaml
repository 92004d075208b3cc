apiVersion: v1
kind: Node
metadata:
  name: hub-1
  labels: {kubernetes.io/hostname: hub-1}
status:
  allocatable: {cpu: "16", memory: 16Gi, pods: "110"}
  conditions: [{type: Ready, status: "True"}]
