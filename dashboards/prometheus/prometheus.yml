# Scrapes a server on this machine, such as the one started by `make demo ARGS=--serve`.
global:
  scrape_interval: 15s
rule_files: [rules.yaml]
scrape_configs:
- job_name: colocation
  honor_labels: true  # the namespace and node labels describe workloads, not the scrape target
  static_configs:
  - targets: ["127.0.0.1:8080"]
