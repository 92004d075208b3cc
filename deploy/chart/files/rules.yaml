# Copied from dashboards/prometheus by `python -m dashboards.generate`; do not edit.
# Recording and alert rules; values that all replicas export are counted once.
# The thresholds match the default schedule. Raise them if you collect or train less often.
# Any scraped pod can expose these names. Replace the pattern .* with the advisor's job, as the chart does for its
# ServiceMonitors. Only the series that Prometheus computes itself have an empty job.
groups:
- name: colocation-recorded
  rules:
  - record: colocation:node_cpu_load:ratio
    expr: max by (cluster, node) (colocation_node_cpu_used_cores{job=~".*"} / colocation_node_cpu_allocatable_cores{job=~".*"})
  - record: colocation:node_memory_load:ratio
    expr: max by (cluster, node) (colocation_node_memory_used_bytes{job=~".*"} / colocation_node_memory_allocatable_bytes{job=~".*"})
  - record: colocation:webhook_duration_seconds:p99_5m
    expr: histogram_quantile(0.99, sum by (le) (rate(colocation_webhook_duration_seconds_bucket{job=~".*"}[5m])))
  - record: colocation:webhook_failed_open:ratio_5m
    expr: >-
      sum(rate(colocation_webhook_errors_total{job=~".*"}[5m])) / (sum(rate(colocation_webhook_duration_seconds_count{job=~".*"}[5m])) > 0)
  - record: colocation:decided_pods_compliant:ratio
    expr: >-
      sum by (cluster) (max by (cluster, mode) (colocation_decided_pods{job=~".*", compliant="yes"}))
      / sum by (cluster) (max by (cluster, mode, compliant) (colocation_decided_pods{job=~".*", compliant!="unknown"}))
  - record: colocation:estimated_harm_avoided:ratio
    expr: max by (cluster, mode) (colocation_estimated_harm_avoided{job=~".*"} / (colocation_estimated_harm_baseline{job=~".*"} > 0))

# The advisor decides what alerts, and these rules only deliver it. The chart replaces the address of the web UI.
# To hide culprits and suspects from tenants, use the label cause in the descriptions, as the chart can.
- name: colocation-findings
  rules:
  # colocate doctor looks for this series.
  - record: colocation:rules:loaded
    expr: vector(1)
  # While the server restarts, this repeats its own last result for up to 15 minutes, so no ended alert returns.
  - record: colocation:alert:bridged
    expr: >-
      max by (cluster, name, problem, aggressor, aggressor_namespace, kind, victim_namespace, severity, finding, summary, cause, named_cause) (
      colocation_alert{job=~".*"} == 1
      or (colocation:alert:bridged{job=""} unless on (cluster) colocation_alerts{job=~".*"})
      and on (cluster) last_over_time(colocation_alerts{job=~".*"}[15m]))
  - alert: ColocationNoisyNeighbour
    expr: >-
      max by (cluster, problem, aggressor, aggressor_namespace, kind, victim_namespace, severity)
      (colocation:alert:bridged{job="", name="ColocationNoisyNeighbour"})
    labels:
      namespace: "{{ $labels.victim_namespace }}"
    annotations:
      summary: >-
        {{- range printf "topk(1, colocation:alert:bridged{job='', cluster=%q, problem=%q, victim_namespace=%q})" $labels.cluster $labels.problem $labels.victim_namespace | query -}}
        {{ .Labels.cluster }}: {{ .Labels.summary }}{{ end }}
      description: >-
        {{- range printf "topk(1, colocation:alert:bridged{job='', cluster=%q, problem=%q, victim_namespace=%q})" $labels.cluster $labels.problem $labels.victim_namespace | query -}}
        {{ .Labels.named_cause }}{{ end }} The linked page has the evidence and the fix.
      runbook_url: >-
        http://localhost:8080/ui/problem?
        {{- range printf "topk(1, colocation:alert:bridged{job='', cluster=%q, problem=%q, victim_namespace=%q})" $labels.cluster $labels.problem $labels.victim_namespace | query -}}
        name={{ .Labels.finding }}&{{ end -}}
        cluster={{ $labels.cluster | urlquery }}&namespace={{ $labels.victim_namespace | urlquery }}
  - alert: ColocationIncident
    expr: >-
      max by (cluster, problem, aggressor, aggressor_namespace, kind, victim_namespace, severity)
      (colocation:alert:bridged{job="", name="ColocationIncident"})
    labels:
      namespace: "{{ $labels.victim_namespace }}"
    annotations:
      summary: >-
        {{- range printf "topk(1, colocation:alert:bridged{job='', cluster=%q, problem=%q, victim_namespace=%q})" $labels.cluster $labels.problem $labels.victim_namespace | query -}}
        {{ .Labels.cluster }}: {{ .Labels.summary }}{{ end }}
      description: >-
        {{- range printf "topk(1, colocation:alert:bridged{job='', cluster=%q, problem=%q, victim_namespace=%q})" $labels.cluster $labels.problem $labels.victim_namespace | query -}}
        {{ .Labels.named_cause }}{{ end }} The linked page has the evidence and the fix.
      runbook_url: >-
        http://localhost:8080/ui/problem?
        {{- range printf "topk(1, colocation:alert:bridged{job='', cluster=%q, problem=%q, victim_namespace=%q})" $labels.cluster $labels.problem $labels.victim_namespace | query -}}
        name={{ .Labels.finding }}&{{ end -}}
        cluster={{ $labels.cluster | urlquery }}&namespace={{ $labels.victim_namespace | urlquery }}

- name: colocation-alerts
  rules:
  - alert: ColocationSourceStale
    expr: >-
      time() - max by (cluster, source) (colocation_source_last_success_timestamp_seconds{job=~".*", source!~"nodes|regions"}) > 3600
      or time() - max by (cluster, source) (colocation_source_last_success_timestamp_seconds{job=~".*", source="nodes"}) > 172800
      or (time() - max by (cluster, source) (colocation_source_last_success_timestamp_seconds{job=~".*", source="regions"}) > 3600
      and on (cluster) colocation_region_state{job=~".*"})
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.cluster }}: source {{ $labels.source }} has not been collected for {{ $value | humanizeDuration }}"
      description: "Recommendations use increasingly old data. Run `colocate doctor` to find the cause."
  - alert: ColocationSourceFailing
    expr: max by (cluster, source, reason) (colocation_source_failing{job=~".*"}) == 1
    for: 30m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.cluster }}: source {{ $labels.source }} fails: {{ $labels.reason }}"
      description: "Recent collections failed or were partial. Run `colocate doctor` to find the cause."
  - alert: ColocationCollectionGapsOpen
    expr: max by (cluster, source, scope, reason) (colocation_source_gap_seconds{job=~".*", state="open"}) >= 900
    for: 1h
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.cluster }}: source {{ $labels.source }} is missing {{ $value | humanizeDuration }} of data: {{ $labels.reason }}"
      description: "Each collection retries the gaps. Run `colocate doctor` to see their time ranges and causes."
  # Lost gaps stay in the metric, so alert on its growth within an hour. The first loss creates the series, which
  # delta() would miss. last_over_time() keeps an interruption of scraping from looking like a first loss.
  - alert: ColocationCollectionGapsLost
    expr: >-
      max by (cluster, source, scope, reason) (colocation_source_gap_seconds{job=~".*", state="lost"})
      - (max by (cluster, source, scope, reason) (last_over_time(colocation_source_gap_seconds{job=~".*", state="lost"}[1d] offset 1h))
      or 0 * max by (cluster, source, scope, reason) (colocation_source_gap_seconds{job=~".*", state="lost"})) >= 900
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.cluster }}: source {{ $labels.source }} lost {{ $value | humanizeDuration }} of data: {{ $labels.reason }}"
      description: "The gaps are no longer retried. Run `colocate doctor` to see their time ranges and causes."
  - alert: ColocationStoreDiskAlmostFull
    expr: min(colocation_store_disk_free_ratio{job=~".*"}) < 0.1
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: "Only {{ $value | humanizePercentage }} of the store's disk is free"
      description: "On a full disk, collection and training fail. Enlarge the volume, or delete other files from it."
  - alert: ColocationStoreTooSmall
    expr: min(colocation_store_run_capacity_seconds{job=~".*"}) < min(colocation_store_retention_seconds{job=~".*"})
    for: 1h
    labels: {severity: warning}
    annotations:
      summary: "Only {{ $value | humanizeDuration }} of runs will fit into the store"
      description: "Older runs expire early, after the model has learned from them. Enlarge the volume or store.max_size, or shorten store.retention."
  - alert: ColocationStoreDamaged
    expr: max by (kind) (colocation_store_damaged_files{job=~".*"}) > 0
    labels: {severity: warning}
    annotations:
      summary: "A damaged {{ $labels.kind }} file was moved aside"
      description: "Run `colocate doctor` to see what was lost, and check the disk. Delete the *.damaged-* files to clear this alert."
  - alert: ColocationStoreUnusable
    expr: max by (kind) (colocation_store_unusable{job=~".*"}) == 1
    for: 5m
    labels: {severity: critical}
    annotations:
      summary: "The {{ $labels.kind }} file is damaged and must be restored"
      description: "Commands that need this file fail. Run `colocate store restore` with a backup."
  - alert: ColocationReplicaStale
    expr: max by (instance) (colocation_replica_staleness_seconds{job=~".*"}) > 300
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "Replica {{ $labels.instance }} has not reached the writer for {{ $value | humanizeDuration }}"
      description: "The replica serves its last snapshot and queues decisions on disk. Check the writer's pod and log."
  - alert: ColocationSnapshotOld
    expr: min(colocation_snapshot_age_seconds{job=~".*"}) > 3600
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "The snapshot is {{ $value | humanizeDuration }} old"
      description: "After advice.stale_after, only declared requirements are applied. Check the `learn` job."
  - alert: ColocationSnapshotUnreadable
    expr: max(colocation_snapshot_failing{job=~".*"}) == 1
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "The snapshot cannot be read"
      description: "The server uses the previous snapshot, if it has one. Run `colocate learn` to publish a new one."
  - alert: ColocationWebhookFailingOpen
    expr: colocation:webhook_failed_open:ratio_5m{job=""} > 0.01
    for: 5m
    labels: {severity: critical}
    annotations:
      summary: "{{ $value | humanizePercentage }} of pods are admitted unchanged after an error"
      description: "See colocation_webhook_errors_total for the causes, and the server log for details."
  - alert: ColocationTermsRefused
    expr: max by (pod_namespace) (colocation_terms_refused{job=~".*"}) > 0
    labels: {severity: warning}
    annotations:
      summary: "A policy refuses the advisor's terms in the namespace {{ $labels.pod_namespace }}"
      description: "Its pods get no learned terms for an hour. Allow preferred affinity, or set the namespace to declared."
  - alert: ColocationWebhookSlow
    expr: colocation:webhook_duration_seconds:p99_5m{job=""} > 1
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "The 99th percentile of the webhook latency is {{ $value | humanizeDuration }}"
      description: "The API server gives up after 2 s and admits the pod unchanged."
  - alert: ColocationDecisionsLost
    expr: sum(increase(colocation_decisions_dropped_total{job=~".*"}[15m])) > 0
    labels: {severity: warning}
    annotations:
      summary: "Decisions were dropped before they were stored"
      description: "The spool is full or cannot be written."
  - alert: ColocationModelDrifting
    expr: max by (cluster, function) (abs(colocation_function_drift{job=~".*"})) > 4
    for: 1h
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.cluster }}: {{ $labels.function }} deviates from its model"
      description: "Recent durations are {{ $value | humanize }} standard deviations off. If this lasts, the next slice of time adapts the model."
  - alert: ColocationFewUsableActivations
    expr: max by (cluster) (colocation_usable_activations_ratio{job=~".*"}) < 0.8
    for: 3h
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.cluster }}: the node is known for only {{ $value | humanizePercentage }} of the activations"
      description: "Set openwhisk.invoker_namespace to read the invokers' logs. `colocate doctor` says what else is missing."
  - alert: ColocationModelHeldBack
    expr: max by (cluster, reason) (colocation_model_held_back{job=~".*", reason="empty"}) == 1
    for: 6h
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.cluster }}: the newest model has no pairs and was not selected"
      description: "List the models with `colocate learn --list`, and select one with `--use`."
  # last_over_time() keeps the alert firing while the server restarts.
  - alert: ColocationTrialHalted
    expr: max by (cluster, namespace) (last_over_time(colocation_trial_halted{job=~".*"}[5m])) == 1
    labels: {severity: warning}
    annotations:
      summary: >-
        {{ $labels.cluster }}: the guardrail returned
        {{ if eq $labels.namespace "_all" }}the cluster{{ else }}namespace {{ $labels.namespace }}{{ end }} to observe mode
      description: >-
        Advised pods were slower than held-out pods, or stayed Pending more often. See `colocate trial status`. To lift the halt, run
        `colocate trial reset --cluster {{ $labels.cluster }}{{ if ne $labels.namespace "_all" }} --namespace {{ $labels.namespace }}{{ end }}`.
  - alert: ColocationRegionAtResetLimit
    expr: max by (cluster, namespace, stream_job, region) (colocation_region_state{job=~".*"}) == 5
    for: 1m
    labels: {severity: critical}
    annotations:
      summary: "Region {{ $labels.region }} of {{ $labels.namespace }}/{{ $labels.stream_job }} has no reset attempts left"
      description: "The region stays stopped until you run `colocate streams reset --force`."
