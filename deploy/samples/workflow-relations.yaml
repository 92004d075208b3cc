# A workflow with affinity between actions, preferred hardware, and a Service to run close to.
apiVersion: wp5.physics-faas.eu/v1alpha1
kind: Workflow
metadata:
  name: video
  namespace: physics-namespace
  annotations:
    optimizationGoal: Performance # default for all actions
    apart: "must: decode, train" # or together; must or should; without names: all actions
spec:
  platform: openWhisk
  actions:
    - name: decode
      annotations:
        together:
          should: [publish]
      extraResources:
        keydb: true
      preferredResources: # soft
        diskType: ssd
      usesService: redis # a Service of this namespace: near the pods that it selects
    - name: publish
      annotations:
        importance: Low
    - name: train
      extraResources:
        gpu: 2 # at least two GPUs, or a label gpu=2
