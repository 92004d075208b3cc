# Configuration of a second kube-scheduler that calls the advisor as an extender. Pods with csi-baremetal volumes select
# it with `schedulerName: colocation-disks`. They wait while the advisor is down or their reservation is pending.
#
# Without reservations, you can add the extender to the default scheduler instead. Set `ignorable: true` there, or no
# pod could be scheduled while the advisor is down, not even the advisor's own.
apiVersion: kubescheduler.config.k8s.io/v1
kind: KubeSchedulerConfiguration
leaderElection:
  resourceName: colocation-disks
profiles:
  - schedulerName: colocation-disks
extenders:
  - urlPrefix: https://colocation-advisor.colocation-system.svc/extender
    filterVerb: filter
    prioritizeVerb: prioritize
    weight: 1
    enableHTTPS: true
    nodeCacheCapable: true
    ignorable: false
    httpTimeout: 5s
    tlsConfig:
      # The advisor's CA, and a client certificate from the CA in `serve.client_ca` with a name in `clientNames`.
      caFile: /etc/kubernetes/colocation/ca.crt
      certFile: /etc/kubernetes/colocation/scheduler.crt
      keyFile: /etc/kubernetes/colocation/scheduler.key
