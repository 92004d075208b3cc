apiVersion: v2
name: colocation-advisor
description: Learns which workloads slow each other down and recommends where new pods should run.
type: application
version: 0.1.0
appVersion: 0.1.0
kubeVersion: ">=1.30.0-0"
keywords: [scheduling, noisy-neighbour, affinity, prometheus]
