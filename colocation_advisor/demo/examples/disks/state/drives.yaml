# Three drives of 500 GiB, with 400, 50 and 250 GiB free.
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: ssd}
provisioner: csi-baremetal
parameters: {storageType: SSDLVG}
---
apiVersion: storage.k8s.io/v1
kind: CSINode
metadata: {name: node-1}
spec: {drivers: [{name: csi-baremetal, nodeID: id-1}]}
---
apiVersion: storage.k8s.io/v1
kind: CSINode
metadata: {name: node-2}
spec: {drivers: [{name: csi-baremetal, nodeID: id-2}]}
---
apiVersion: csi-baremetal.dell.com/v1
kind: Drive
metadata: {name: ssd-a}
spec: {UUID: ssd-a, NodeId: id-1, Type: SSD, Health: GOOD, Status: ONLINE, Path: /dev/sda, Size: 536870912000}
---
apiVersion: csi-baremetal.dell.com/v1
kind: AvailableCapacity
metadata: {name: ssd-a}
spec: {Location: ssd-a, NodeId: id-1, storageClass: SSDLVG, Size: 429496729600}
---
apiVersion: csi-baremetal.dell.com/v1
kind: Drive
metadata: {name: ssd-b}
spec: {UUID: ssd-b, NodeId: id-1, Type: SSD, Health: GOOD, Status: ONLINE, Path: /dev/sdb, Size: 536870912000}
---
apiVersion: csi-baremetal.dell.com/v1
kind: AvailableCapacity
metadata: {name: ssd-b}
spec: {Location: ssd-b, NodeId: id-1, storageClass: SSDLVG, Size: 53687091200}
---
apiVersion: csi-baremetal.dell.com/v1
kind: Drive
metadata: {name: ssd-c}
spec: {UUID: ssd-c, NodeId: id-2, Type: SSD, Health: GOOD, Status: ONLINE, Path: /dev/sda, Size: 536870912000}
---
apiVersion: csi-baremetal.dell.com/v1
kind: AvailableCapacity
metadata: {name: ssd-c}
spec: {Location: ssd-c, NodeId: id-2, storageClass: SSDLVG, Size: 268435456000}
