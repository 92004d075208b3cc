# Each replica keeps both of its volumes on one drive, which it shares with no other replica.
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: web}
spec:
  replicas: 2
  selector: {matchLabels: {app: web}}
  template:
    metadata:
      labels: {app: web}
      annotations:
        affinity.volumes.csi-baremetal.dell.com/types: pod-bound-required
        antiaffinity.volumes.csi-baremetal.dell.com/types: pod-label-required
        antiaffinity.volumes.csi-baremetal.dell.com/labels: app=web
    spec:
      containers: [{name: web, image: example}]
  volumeClaimTemplates:
  - metadata: {name: data}
    spec: {accessModes: [ReadWriteOnce], storageClassName: ssd, resources: {requests: {storage: 100Gi}}}
  - metadata: {name: logs}
    spec: {accessModes: [ReadWriteOnce], storageClassName: ssd, resources: {requests: {storage: 20Gi}}}
