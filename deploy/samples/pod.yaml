# A pod of the sample workflow. The annotations name the workflow, and the action if the pod name does not.
apiVersion: v1
kind: Pod
metadata:
  name: wskowdev-invoker-00-1-guest-hello
  namespace: physics-namespace
  annotations:
    workflow: hello-sequence
    colocation.internal/action: hello
spec:
  containers:
    - name: user-action
      image: "gkousiou/NodeREDhelloaction"
      resources:
        requests:
          cpu: "1"
          memory: 128Mi
