# Copy or mount the files in ../../boards to the path below.
apiVersion: 1
providers:
- name: colocation
  type: file
  folder: Co-location
  allowUiUpdates: false
  updateIntervalSeconds: 60
  options:
    path: /var/lib/grafana/dashboards/colocation
