image: colocation-advisor:0.1.0
replicas: 2
storage: 20Gi
settings: |
  [advice]
  mode = "observe"
