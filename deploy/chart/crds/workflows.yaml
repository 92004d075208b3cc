# Workflows: declared requirements of functions. Unknown fields are preserved, because other programs own some of them.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: workflows.wp5.physics-faas.eu
spec:
  group: wp5.physics-faas.eu
  scope: Namespaced
  names:
    kind: Workflow
    listKind: WorkflowList
    plural: workflows
    singular: workflow
  versions:
    - name: v1alpha1
      served: true
      storage: true
      schema:
        openAPIV3Schema:
          type: object
          x-kubernetes-preserve-unknown-fields: true
          properties:
            spec:
              type: object
              nullable: true
              x-kubernetes-preserve-unknown-fields: true
              properties:
                execution:
                  type: string
                native:
                  type: boolean
                platform:
                  type: string
                listOfActions:
                  type: array
                  description: the order of the actions, by id
                  items:
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                actions:
                  type: array
                  items:
                    type: object
                    required: [name]
                    x-kubernetes-preserve-unknown-fields: true
                    properties:
                      name:
                        type: string
                      id:
                        type: string
                      annotations:
                        type: object
                        nullable: true
                        description: optimizationGoal, importance, and what runs together or apart
                        x-kubernetes-preserve-unknown-fields: true
                      resources:
                        type: object
                        nullable: true
                        x-kubernetes-preserve-unknown-fields: true
                      extraResources:
                        type: object
                        nullable: true
                        description: node labels that the action needs, such as gpu or diskType
                        x-kubernetes-preserve-unknown-fields: true
                      preferredResources:
                        type: object
                        nullable: true
                        description: as extraResources, but preferred instead of required
                        x-kubernetes-preserve-unknown-fields: true
                      usesService:
                        description: the name of a Service to run near to, or a list of names
                        x-kubernetes-preserve-unknown-fields: true
                      performanceProfile:
                        type: object
                        nullable: true
                        description: low, medium or high by resource
                        x-kubernetes-preserve-unknown-fields: true
