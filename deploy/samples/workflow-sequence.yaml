# Two functions of a native sequence, which are therefore preferred together. The first must have a GPU and a node with
# an SSD, is optimised for performance, and declares its resource usage.
apiVersion: wp5.physics-faas.eu/v1alpha1
kind: Workflow
metadata:
  name: hello-sequence
  namespace: physics-namespace
  annotations:
    id: "19fe4293742e0b2c"
    version: "1"
    cluster: cluster1 # leave it out, or name the cluster as in the settings
spec:
  execution: NativeSequence
  listOfActions:
    - id: 339d2ef8b0b29795
    - id: 3a807141f16764a5
  native: true
  platform: openWhisk
  type: flow
  actions:
    - name: hello
      description: "hello"
      id: 339d2ef8b0b29795
      version: 1.0.0
      runtime: nodejs
      code: "function main(msg) {\nmsg.payload=msg.payload+' hello';\nreturn msg;}"
      annotations:
        optimizationGoal: Performance
        importance: "High" # High, Medium or Low
      resources:
        limits:
          memory: 128 # a bare number is in MB
        requests:
          cpu: 1 # cores
          memory: 128
      extraResources: # hard: node labels by key and value, or amounts such as */gpu
        gpu: true
        diskType: ssd
      performanceProfile: # low, medium or high
        cpu: medium
        memory: low
        networkTransmitted: low
    - name: world
      description: "world"
      version: 1.0.0
      id: 3a807141f16764a5
      runtime: nodejs
      code: |
        function main(msg) {
          msg.payload=msg.payload+' world';
          return msg;
        }
      resources:
        limits:
          memory: 256
