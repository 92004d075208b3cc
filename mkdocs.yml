site_name: Co-location Advisor
site_dir: build/site
# MkDocs does not rewrite the paths in <picture> elements, so each page must stay in the directory of its source.
use_directory_urls: false
theme:
  name: material
  font: false
  features: [content.code.copy]
hooks: [tools/site_links.py]
plugins:
  - search
markdown_extensions:
  - toc: {permalink: true}
  - pymdownx.superfences:
      custom_fences:
        - name: mermaid
          class: mermaid
          format: !!python/name:pymdownx.superfences.fence_code_format
validation:
  anchors: warn
  unrecognized_links: warn
not_in_nav: |
  adr/
  project/
nav:
  - Home: README.md
  - Tutorials:
      - tutorial.md
      - tutorials/pipeline.md
      - tutorials/own-model.md
  - concepts.md
  - designs.md
  - How-to guides:
      - Find and fix problems:
          - how-to/scan.md
          - how-to/fix.md
          - how-to/latency-metrics.md
      - Run the service:
          - project/deploy/README.md
          - how-to/connect-a-cluster.md
          - how-to/operate.md
          - how-to/back-up-and-recover.md
      - Watch the results:
          - how-to/web-ui.md
          - how-to/teams.md
          - how-to/alerts.md
          - how-to/dashboards.md
      - Place new pods:
          - how-to/check-a-placement.md
          - how-to/apply-recommendations.md
          - how-to/gitops-patches.md
          - how-to/openwhisk.md
          - how-to/trial.md
      - Work with the data:
          - how-to/query.md
          - how-to/import.md
          - how-to/traces.md
          - how-to/export-parquet.md
          - how-to/spark.md
      - Declare requirements:
          - how-to/hardware-intents.md
          - how-to/disk-affinity.md
          - how-to/stream-jobs.md
      - Extend the advisor:
          - how-to/add-a-counted-resource.md
  - Explanation:
      - explanation/function-model.md
      - explanation/profiles.md
      - explanation/recommendations.md
      - explanation/window-model.md
      - explanation/incidents.md
      - explanation/calls.md
      - explanation/problems.md
      - explanation/fixes.md
      - explanation/forecast.md
      - explanation/scale.md
      - project/ARCHITECTURE.md
      - adr/README.md
  - Reference:
      - reference/stability.md
      - reference/commands.md
      - reference/python.md
      - reference/settings.md
      - reference/thresholds.md
      - reference/http.md
      - reference/metrics.md
      - reference/accuracy.md
      - reference/monitoring-setups.md
      - reference/tested-integrations.md
      - reference/workflows.md
      - reference/region-transitions.md
