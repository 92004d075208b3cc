# Host pools of stream jobs: their definitions and their nodes. They are created when a job is submitted, updated by
# `colocate streams reconcile`, and deleted when the job is cancelled.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: hostpools.streams.ibm.com
spec:
  group: streams.ibm.com
  scope: Namespaced
  names:
    kind: HostPool
    listKind: HostPoolList
    plural: hostpools
    singular: hostpool
  versions:
    - name: v1alpha1
      served: true
      storage: true
      additionalPrinterColumns:
        - {name: Job, type: string, jsonPath: .spec.job}
        - {name: Pool, type: string, jsonPath: .spec.hostpool.name}
        - {name: Membership, type: string, jsonPath: .spec.hostpool.membershipMode}
        - {name: Nodes, type: string, jsonPath: .status.nodes}
      schema:
        openAPIV3Schema:
          type: object
          required: [spec]
          properties:
            spec:
              type: object
              required: [job, hostpool]
              properties:
                job:
                  type: string
                hostpool:
                  type: object
                  required: [name, index, membershipMode]
                  properties:
                    name:
                      type: string
                    index:
                      type: integer
                      minimum: 0
                      description: zero-based index of the pool in the job
                    membershipMode:
                      type: string
                      enum: [exclusive, shared]
                    hosts:
                      type: array
                      description: names and addresses of a literal pool
                      items:
                        type: string
                    tags:
                      type: array
                      description: tags that a node must have to join the pool
                      items:
                        type: string
                    size:
                      type: integer
                      minimum: 1
            status:
              type: object
              properties:
                nodes:
                  type: array
                  description: the nodes chosen for a pool with a size, in the order of their indices
                  items:
                    type: string
