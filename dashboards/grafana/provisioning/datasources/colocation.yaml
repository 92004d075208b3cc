# The Prometheus that scrapes the advisor. Change the URL, or omit this file if Grafana already has a data source.
apiVersion: 1
datasources:
- name: Prometheus
  type: prometheus
  access: proxy
  url: http://127.0.0.1:9090
  isDefault: true
