# Consistent regions of stream jobs: the regions, their operator, the processing elements, and the job that owns them.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: streamscrs.streams.ibm.com
spec:
  group: streams.ibm.com
  scope: Namespaced
  names:
    kind: ConsistentRegion
    listKind: ConsistentRegionList
    plural: streamscrs
    singular: streamscr
    shortNames:
      - stcr
  versions:
    - name: v1
      served: true
      storage: true
      schema:
        openAPIV3Schema:
          type: object
          required:
            - spec
          properties:
            spec:
              type: object
              required:
                - regionIndex
                - pesInRegion
                - trigger
              properties:
                regionIndex:
                  type: integer
                  format: int64
                  minimum: 0
                logicalIndex:
                  type: integer
                  format: int64
                  minimum: 0
                numStartOperators:
                  type: integer
                  format: int64
                  minimum: 0
                trigger:
                  type: string
                  enum:
                    - periodic
                    - operator driven
                period:
                  type: number
                  format: double
                  minimum: 0
                  description: seconds between drains; required for periodic regions
                drainTimeout:
                  type: number
                  format: double
                  minimum: 0
                  description: seconds that a drain may take
                resetTimeout:
                  type: number
                  format: double
                  minimum: 0
                  description: seconds that a reset may take
                maxConsecutiveResetAttempts:
                  type: integer
                  format: int64
                  minimum: 1
                  description: maximum number of resets without a completed drain
                pesInRegion:
                  type: array
                  minItems: 1
                  items:
                    type: integer
                    format: int64
                    minimum: 0
                operatorsToStartRegionMap:
                  type: object
                  description: operators at which the region begins
                  additionalProperties:
                    type: boolean
                operatorsToTriggerMap:
                  type: object
                  description: whether each operator may request a drain
                  additionalProperties:
                    type: boolean
            status:
              type: object
              properties:
                state:
                  type: string
                  enum:
                    - STARTED
                    - PROCESSING
                    - UNHEALTHY
                    - DRAINING
                    - RESETTING
                    - MAXIMUM_RESET_ATTEMPTS_REACHED
                    - CHECKPOINT_PENDING
                peToCompletion:
                  type: object
                  description: progress of each PE in the current drain or reset
                  additionalProperties:
                    type: string
                    enum:
                      - None
                      - CheckpointDone
                      - BlockingCheckpointDone
                      - ResetDone
                regionHealthy:
                  type: boolean
                cleanStart:
                  type: boolean
                healthyFirstTime:
                  type: boolean
                mustReset:
                  type: boolean
                currentResetAttempt:
                  type: integer
                  format: int64
                  minimum: 0
                currentMaxResetAttempts:
                  type: integer
                  format: int64
                  minimum: 0
                currentSeqID:
                  type: integer
                  format: int64
                  minimum: 0
                lastCompletedSeqID:
                  type: integer
                  format: int64
                  minimum: 0
                pendingSeqID:
                  type: integer
                  format: int64
                  minimum: 0
                toRetireSeqID:
                  type: integer
                  format: int64
                  minimum: 0
                currentTimerSeqId:
                  type: integer
                  format: int64
                  minimum: 0
                drainStartTimestamp:
                  type: integer
                  format: int64
                resetStartTimestamp:
                  type: integer
                  format: int64
                avgDrainTime:
                  type: object
                  properties:
                    samples:
                      type: array
                      maxItems: 10
                      items:
                        type: integer
                        format: int64
                        minimum: 0
                    maxSize:
                      type: integer
                      format: int64
                    total:
                      type: integer
                      format: int64
                      minimum: 0
                avgResetTime:
                  type: object
                  properties:
                    samples:
                      type: array
                      maxItems: 10
                      items:
                        type: integer
                        format: int64
                        minimum: 0
                    maxSize:
                      type: integer
                      format: int64
                    total:
                      type: integer
                      format: int64
                      minimum: 0
                avgDrainTimeMetric:
                  type: integer
                  format: int64
                avgResetTimeMetric:
                  type: integer
                  format: int64
                lastConsistentStateTime:
                  type: integer
                  format: int64
                lastResetTime:
                  type: integer
                  format: int64
                lastCompletedDrain:
                  type: integer
                  format: int64
                lastCompletedReset:
                  type: integer
                  format: int64
                recentDrains:
                  type: array
                  maxItems: 10
                  items:
                    type: object
                    properties:
                      seqId:
                        type: integer
                        format: int64
                      startedAt:
                        type: integer
                        format: int64
                        description: epoch milliseconds
                      milliseconds:
                        type: integer
                        format: int64
                        minimum: 0
                recentResets:
                  type: array
                  maxItems: 10
                  items:
                    type: object
                    properties:
                      seqId:
                        type: integer
                        format: int64
                      startedAt:
                        type: integer
                        format: int64
                        description: epoch milliseconds
                      milliseconds:
                        type: integer
                        format: int64
                        minimum: 0
      additionalPrinterColumns:
        - name: Region
          type: integer
          jsonPath: .spec.regionIndex
        - name: Trigger
          type: string
          jsonPath: .spec.trigger
        - name: State
          type: string
          jsonPath: .status.state
        - name: Healthy
          type: boolean
          jsonPath: .status.regionHealthy
        - name: Completed
          type: integer
          jsonPath: .status.lastCompletedSeqID
        - name: Attempts
          type: integer
          jsonPath: .status.currentResetAttempt
        - name: Age
          type: date
          jsonPath: .metadata.creationTimestamp
      subresources:
        status: {}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: streamscros.streams.ibm.com
spec:
  group: streams.ibm.com
  scope: Namespaced
  names:
    kind: ConsistentRegionOperator
    listKind: ConsistentRegionOperatorList
    plural: streamscros
    singular: streamscro
    shortNames:
      - stcro
  versions:
    - name: v1
      served: true
      storage: true
      schema:
        openAPIV3Schema:
          type: object
          required:
            - spec
          properties:
            spec:
              type: object
              required:
                - jobName
                - numRegions
              properties:
                jobName:
                  type: string
                  minLength: 1
                numRegions:
                  type: integer
                  format: int64
                  minimum: 0
                jobId:
                  type: string
                  description: uid of the job
                logLevel:
                  type: string
                  enum:
                    - debug
                    - info
                    - warn
                    - error
                imagePullPolicy:
                  type: string
                  enum:
                    - Always
                    - IfNotPresent
                    - Never
                  default: Always
                imagePullSecret:
                  type: string
            status:
              type: object
              properties:
                hasStarted:
                  type: boolean
                  description: whether an operator has run for this job before
      additionalPrinterColumns:
        - name: Job
          type: string
          jsonPath: .spec.jobName
        - name: Regions
          type: integer
          jsonPath: .spec.numRegions
        - name: Started
          type: boolean
          jsonPath: .status.hasStarted
        - name: Age
          type: date
          jsonPath: .metadata.creationTimestamp
      subresources:
        status: {}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: streamspes.streams.ibm.com
spec:
  group: streams.ibm.com
  scope: Namespaced
  names:
    kind: ProcessingElement
    listKind: ProcessingElementList
    plural: streamspes
    singular: streamspe
    shortNames:
      - stpe
  versions:
    - name: v1
      served: true
      storage: true
      schema:
        openAPIV3Schema:
          type: object
          required:
            - spec
          properties:
            spec:
              type: object
              required:
                - jobName
                - peId
              properties:
                jobName:
                  type: string
                  minLength: 1
                peId:
                  type: integer
                  format: int64
                  minimum: 0
                consistentRegionIndices:
                  type: array
                  items:
                    type: integer
                    format: int64
                    minimum: 0
                launchCount:
                  type: integer
                  format: int64
                  minimum: 0
            status:
              type: object
              properties:
                connectivity:
                  type: string
                  enum:
                    - Full
                    - Partial
                    - None
      additionalPrinterColumns:
        - name: Job
          type: string
          jsonPath: .spec.jobName
        - name: PE
          type: integer
          jsonPath: .spec.peId
        - name: Launches
          type: integer
          jsonPath: .spec.launchCount
        - name: Connectivity
          type: string
          jsonPath: .status.connectivity
        - name: Age
          type: date
          jsonPath: .metadata.creationTimestamp
      subresources:
        status: {}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: streamsjobs.streams.ibm.com
spec:
  group: streams.ibm.com
  scope: Namespaced
  names:
    kind: Job
    listKind: JobList
    plural: streamsjobs
    singular: streamsjob
    shortNames:
      - stj
  versions:
    - name: v1
      served: true
      storage: true
      schema:
        openAPIV3Schema:
          type: object
          required:
            - spec
          properties:
            spec:
              type: object
              x-kubernetes-preserve-unknown-fields: true
            status:
              type: object
              x-kubernetes-preserve-unknown-fields: true
      additionalPrinterColumns:
        - name: Age
          type: date
          jsonPath: .metadata.creationTimestamp
      subresources:
        status: {}
