window: 3h
nodes: [{name: n1}]
series:
  - {__name__: node_cpu_seconds_total, node: n1, cpu: 0, mode: user, value: 1}
  - {__name__: node_memory_MemTotal_bytes, node: n1, value: 8000000000}
  - {__name__: node_memory_MemAvailable_bytes, node: n1, value: 4000000000}
  - {__name__: container_cpu_usage_seconds_total, namespace: openwhisk, pod: busy, container: main, id: /kubepods/busy/main, cpu: total, value: 0.5}
  - {__name__: container_memory_working_set_bytes, namespace: openwhisk, pod: busy, container: main, value: 100000000}
prometheus_fault:     # also with status: 413, body: response larger than the max
  query: container_cpu_usage
  longer_than: 1800
  status: 422
  body: {status: error, errorType: execution, error: query processing would load too many samples into memory in query execution}
steps:
  - run: collect nodes usage windows
  - run: collect usage windows
