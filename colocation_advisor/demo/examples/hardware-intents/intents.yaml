# A firewall needs two replicas with a quarter of a CPU each, and prefers a GPU.
# Each document is the body of a POST request to /v2/PATH.
path: projects
metadata: {name: edge}
---
path: projects/edge/composite-apps
metadata: {name: security}
spec: {compositeAppVersion: v1}
---
path: projects/edge/composite-apps/security/v1/deployment-intent-groups
metadata: {name: live}
---
path: projects/edge/composite-apps/security/v1/deployment-intent-groups/live/hpa-intents
metadata: {name: fwall}
spec: {appName: fwall}
---
path: projects/edge/composite-apps/security/v1/deployment-intent-groups/live/hpa-intents/fwall/hpa-resource-consumers
metadata: {name: core}
spec: {consumer: {kind: StatefulSet, name: core, container-name: main, replicas: 2}}
---
path: projects/edge/composite-apps/security/v1/deployment-intent-groups/live/hpa-intents/fwall/hpa-resource-consumers/core/resource-requirements
metadata: {name: cpu}
spec: {mandatory: true, allocatable: true, name: cpu, requests: 250m}
---
path: projects/edge/composite-apps/security/v1/deployment-intent-groups/live/hpa-intents/fwall/hpa-resource-consumers/core/resource-requirements
metadata: {name: gpu}
spec: {mandatory: false, weight: 9, allocatable: true, name: nvidia.com/gpu, limits: 1}
