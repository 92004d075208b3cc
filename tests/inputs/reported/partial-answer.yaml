nodes: [{name: n1}]
series:
  - {__name__: node_cpu_seconds_total, node: n1, cpu: 0, mode: user, value: 1}
  - {__name__: node_memory_MemTotal_bytes, node: n1, value: 8000000000}
  - {__name__: node_memory_MemAvailable_bytes, node: n1, value: 4000000000}
  - {__name__: container_cpu_usage_seconds_total, namespace: openwhisk, pod: near, container: main, id: /kubepods/near/main, cpu: total, value: 0.5}
  - {__name__: container_memory_working_set_bytes, namespace: openwhisk, pod: near, container: main, value: 100000000}
  - {__name__: container_cpu_usage_seconds_total, namespace: openwhisk, pod: far, container: main, id: /kubepods/far/main, cpu: total, value: 0.5}
  - {__name__: container_memory_working_set_bytes, namespace: openwhisk, pod: far, container: main, value: 100000000}
prometheus_fault: {without_pod: far, add: {warnings: ["a store did not answer"]}}     # VictoriaMetrics: add: {isPartial: true}
steps:
  - run: collect nodes usage windows
  - prometheus_fault: null
  - run: collect usage windows
