nodes: [{name: n1}, {name: n2}]
pods: [{name: labelled, node: n1}, {name: bare, node: n2}]
series:
  - {__name__: node_cpu_seconds_total, node: n1, cpu: 0, mode: user, value: 1}
  - {__name__: node_memory_MemTotal_bytes, node: n1, value: 8000000000}
  - {__name__: node_memory_MemAvailable_bytes, node: n1, value: 4000000000}
  - {__name__: container_cpu_usage_seconds_total, namespace: openwhisk, pod: labelled, container: main, id: /kubepods/labelled/main, cpu: total, value: 0.5}
  - {__name__: container_memory_working_set_bytes, namespace: openwhisk, pod: labelled, container: main, value: 100000000}
  # n2 runs cri-dockerd: only the cgroup of the whole pod has pod and namespace
  - {__name__: container_cpu_usage_seconds_total, namespace: openwhisk, pod: bare, id: /kubepods/bare, cpu: total, value: 0.5}
  - {__name__: container_memory_working_set_bytes, namespace: openwhisk, pod: bare, value: 100000000}
steps:
  - run: collect nodes placements usage windows
