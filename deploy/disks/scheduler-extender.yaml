# The part of a KubeSchedulerConfiguration that adds the advisor as an extender. `ignorable: true` lets pods be scheduled
# while the advisor is down; with false they wait for it. The certificates are files of the scheduler's host.
extenders:
  - urlPrefix: https://colocation-advisor.colocation-system.svc:8443/extender
    filterVerb: filter
    prioritizeVerb: prioritize
    weight: 1
    enableHTTPS: true
    nodeCacheCapable: true
    ignorable: true
    httpTimeout: 5s
    tlsConfig:
      caFile: /etc/kubernetes/colocation/ca.crt
      certFile: /etc/kubernetes/colocation/scheduler.crt
      keyFile: /etc/kubernetes/colocation/scheduler.key
