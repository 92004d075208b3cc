# CPU limits for nodes with one core, where the start of the advisor's pods would otherwise starve pods without a CPU request.
# Even if all pods start on one node, they use less than one core together. Training and starts take longer.
resources:
  limits: {cpu: 400m}

webhook:
  resources:
    limits: {cpu: 200m}

bootstrap:
  resources:
    limits: {cpu: 100m}
