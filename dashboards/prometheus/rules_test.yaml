# promtool test rules: each alert is tested with series that trigger it and series that do not.
rule_files: [rules.yaml]
evaluation_interval: 1m
tests:
- name: an alert fires, outlasts a restart, ends at once, and does not return in the next restart
  interval: 1m
  input_series:
  - series: 'colocation_alert{name="ColocationNoisyNeighbour", cluster="c1", victim_namespace="shop", aggressor="ci/job/a", aggressor_namespace="ci", kind="compute", problem="p1", severity="warning", cause="Hidden.", named_cause="The cause is ci/job/a.", summary="a is slow", finding="f1"}'
    values: '_x10 1x9 stale _x9 1x9 stale'
  - series: 'colocation_alerts{cluster="c1"}'
    values: '0x9 1x9 stale _x9 1x9 0 0 stale'
  alert_rule_test:
  - {alertname: ColocationNoisyNeighbour, eval_time: 9m, exp_alerts: []}
  - alertname: ColocationNoisyNeighbour
    eval_time: 28m
    exp_alerts:
    - exp_labels: {severity: warning, cluster: c1, problem: p1, kind: compute, aggressor: ci/job/a, aggressor_namespace: ci, victim_namespace: shop, namespace: shop}
      exp_annotations:
        summary: "c1: a is slow"
        description: "The cause is ci/job/a. The linked page has the evidence and the fix."
        runbook_url: "http://localhost:8080/ui/problem?name=f1&cluster=c1&namespace=shop"
  - {alertname: ColocationIncident, eval_time: 28m, exp_alerts: []}
  - {alertname: ColocationNoisyNeighbour, eval_time: 40m, exp_alerts: []}
  - {alertname: ColocationNoisyNeighbour, eval_time: 44m, exp_alerts: []}
- name: another worst victim changes only the text, and a server that stays down ends the alert
  interval: 1m
  input_series:
  - series: 'colocation_alert{name="ColocationIncident", cluster="c1", victim_namespace="shop", aggressor="ci/job/a", aggressor_namespace="ci", kind="compute", problem="p1", severity="warning", cause="Hidden.", named_cause="The cause is ci/job/a.", summary="a was evicted", finding="f1"}'
    values: '1x4 stale'
  - series: 'colocation_alert{name="ColocationIncident", cluster="c1", victim_namespace="shop", aggressor="ci/job/a", aggressor_namespace="ci", kind="compute", problem="p1", severity="warning", cause="Hidden.", named_cause="The cause is ci/job/a.", summary="b was evicted", finding="f2"}'
    values: '_x5 1x4 stale'
  - series: 'colocation_alerts{cluster="c1"}'
    values: '1x9 stale'
  alert_rule_test:
  - alertname: ColocationIncident
    eval_time: 0m
    exp_alerts:
    - exp_labels: {severity: warning, cluster: c1, problem: p1, kind: compute, aggressor: ci/job/a, aggressor_namespace: ci, victim_namespace: shop, namespace: shop}
      exp_annotations:
        summary: "c1: a was evicted"
        description: "The cause is ci/job/a. The linked page has the evidence and the fix."
        runbook_url: "http://localhost:8080/ui/problem?name=f1&cluster=c1&namespace=shop"
  - alertname: ColocationIncident
    eval_time: 6m
    exp_alerts:
    - exp_labels: {severity: warning, cluster: c1, problem: p1, kind: compute, aggressor: ci/job/a, aggressor_namespace: ci, victim_namespace: shop, namespace: shop}
      exp_annotations:
        summary: "c1: b was evicted"
        description: "The cause is ci/job/a. The linked page has the evidence and the fix."
        runbook_url: "http://localhost:8080/ui/problem?name=f2&cluster=c1&namespace=shop"
  - {alertname: ColocationIncident, eval_time: 26m, exp_alerts: []}
- name: sources that went silent, and one that did not
  interval: 1m
  input_series:
  - {series: 'colocation_source_last_success_timestamp_seconds{cluster="c1", source="usage"}', values: '0x200'}
  - {series: 'colocation_source_last_success_timestamp_seconds{cluster="c1", source="nodes"}', values: '0x200'}
  - {series: 'colocation_source_last_success_timestamp_seconds{cluster="c1", source="activations"}', values: '0+60x200'}
  - {series: 'colocation_source_failing{cluster="c1", source="usage", reason="timeout"}', values: '1x200'}
  alert_rule_test:
  - {alertname: ColocationSourceStale, eval_time: 64m, exp_alerts: []}
  - alertname: ColocationSourceStale
    eval_time: 70m
    exp_alerts:
    - exp_labels: {severity: warning, cluster: c1, source: usage}
      exp_annotations:
        summary: "c1: source usage has not been collected for 1h 10m 0s"
        description: "Recommendations use increasingly old data. Run `colocate doctor` to find the cause."
  - {alertname: ColocationSourceFailing, eval_time: 29m, exp_alerts: []}
  - alertname: ColocationSourceFailing
    eval_time: 31m
    exp_alerts:
    - exp_labels: {severity: warning, cluster: c1, source: usage, reason: timeout}
      exp_annotations:
        summary: "c1: source usage fails: timeout"
        description: "Recent collections failed or were partial. Run `colocate doctor` to find the cause."
- name: regions are written once where there are none
  interval: 1m
  input_series:
  - {series: 'colocation_source_last_success_timestamp_seconds{cluster="c1", source="regions"}', values: '0x200'}
  - {series: 'colocation_source_last_success_timestamp_seconds{cluster="c2", source="regions"}', values: '0x200'}
  - {series: 'colocation_region_state{cluster="c2", namespace="ns", stream_job="j", region="0"}', values: '1x200'}
  - {series: 'colocation_region_state{cluster="c2", namespace="ns", stream_job="j", region="1"}', values: '1x200'}
  alert_rule_test:
  - alertname: ColocationSourceStale
    eval_time: 70m
    exp_alerts:
    - exp_labels: {severity: warning, cluster: c2, source: regions}
      exp_annotations:
        summary: "c2: source regions has not been collected for 1h 10m 0s"
        description: "Recommendations use increasingly old data. Run `colocate doctor` to find the cause."
- name: nodes are listed once a day
  interval: 1m
  input_series:
  # 172,000 s before the test begins
  - {series: 'colocation_source_last_success_timestamp_seconds{cluster="c1", source="nodes"}', values: '-172000x40'}
  alert_rule_test:
  - {alertname: ColocationSourceStale, eval_time: 13m, exp_alerts: []}
  - alertname: ColocationSourceStale
    eval_time: 20m
    exp_alerts:
    - exp_labels: {severity: warning, cluster: c1, source: nodes}
      exp_annotations:
        summary: "c1: source nodes has not been collected for 2d 0h 6m 40s"
        description: "Recommendations use increasingly old data. Run `colocate doctor` to find the cause."
- name: one of two replicas with a new snapshot is enough
  interval: 1m
  input_series:
  - {series: 'colocation_snapshot_age_seconds{instance="a"}', values: '4000x20'}
  - {series: 'colocation_snapshot_age_seconds{instance="b"}', values: '10x10 4000x10'}
  alert_rule_test:
  - {alertname: ColocationSnapshotOld, eval_time: 10m, exp_alerts: []}
  - alertname: ColocationSnapshotOld
    eval_time: 18m
    exp_alerts:
    - exp_labels: {severity: warning}
      exp_annotations:
        summary: "The snapshot is 1h 6m 40s old"
        description: "After advice.stale_after, only declared requirements are applied. Check the `learn` job."
- name: a replica cannot read its snapshot, and at last it can
  interval: 1m
  input_series:
  - {series: 'colocation_snapshot_failing{instance="a"}', values: '0x30'}
  - {series: 'colocation_snapshot_failing{instance="b"}', values: '1x10 0x20'}
  alert_rule_test:
  - alertname: ColocationSnapshotUnreadable
    eval_time: 8m
    exp_alerts:
    - exp_labels: {severity: warning}
      exp_annotations:
        summary: "The snapshot cannot be read"
        description: "The server uses the previous snapshot, if it has one. Run `colocate learn` to publish a new one."
  - {alertname: ColocationSnapshotUnreadable, eval_time: 20m, exp_alerts: []}
- name: a webhook that fails open for two reviews in a hundred, and loses decisions
  interval: 1m
  input_series:
  - {series: 'colocation_webhook_duration_seconds_count', values: '0+6000x30'}
  - {series: 'colocation_webhook_errors_total{cause="internal"}', values: '0+120x30'}
  - {series: 'colocation_decisions_dropped_total', values: '0+0x15 3+0x15'}
  promql_expr_test:
  - expr: colocation:webhook_failed_open:ratio_5m
    eval_time: 10m
    exp_samples: [{labels: 'colocation:webhook_failed_open:ratio_5m', value: 0.02}]
  alert_rule_test:
  - {alertname: ColocationWebhookFailingOpen, eval_time: 3m, exp_alerts: []}
  - alertname: ColocationWebhookFailingOpen
    eval_time: 12m
    exp_alerts:
    - exp_labels: {severity: critical}
      exp_annotations:
        summary: "2% of pods are admitted unchanged after an error"
        description: "See colocation_webhook_errors_total for the causes, and the server log for details."
  - {alertname: ColocationDecisionsLost, eval_time: 14m, exp_alerts: []}
  - alertname: ColocationDecisionsLost
    eval_time: 20m
    exp_alerts:
    - exp_labels: {severity: warning}
      exp_annotations:
        summary: "Decisions were dropped before they were stored"
        description: "The spool is full or cannot be written."
- name: a webhook that fails open for one review in a thousand is let be, and so is one that nobody asks
  interval: 1m
  input_series:
  - {series: 'colocation_webhook_duration_seconds_count', values: '0+6000x20 120000x20'}
  - {series: 'colocation_webhook_errors_total{cause="internal"}', values: '0+6x20 120x20'}
  alert_rule_test:
  - {alertname: ColocationWebhookFailingOpen, eval_time: 18m, exp_alerts: []}
  - {alertname: ColocationWebhookFailingOpen, eval_time: 38m, exp_alerts: []}
- name: two replicas that pause one namespace give one alert
  interval: 1m
  input_series:
  - {series: 'colocation_terms_refused{pod_namespace="shop", instance="a"}', values: '1x5 stale'}
  - {series: 'colocation_terms_refused{pod_namespace="shop", instance="b"}', values: '1x5 stale'}
  alert_rule_test:
  - alertname: ColocationTermsRefused
    eval_time: 3m
    exp_alerts:
    - exp_labels: {severity: warning, pod_namespace: shop}
      exp_annotations:
        summary: "A policy refuses the advisor's terms in the namespace shop"
        description: "Its pods get no learned terms for an hour. Allow preferred affinity, or set the namespace to declared."
  - {alertname: ColocationTermsRefused, eval_time: 8m, exp_alerts: []}
- name: a slow webhook, and one that is not
  interval: 1m
  input_series:
  - {series: 'colocation_webhook_duration_seconds_bucket{le="0.01"}', values: '0+100x10 1000+50x20'}
  - {series: 'colocation_webhook_duration_seconds_bucket{le="2.0"}', values: '0+100x10 1000+100x20'}
  - {series: 'colocation_webhook_duration_seconds_bucket{le="+Inf"}', values: '0+100x10 1000+100x20'}
  alert_rule_test:
  - {alertname: ColocationWebhookSlow, eval_time: 10m, exp_alerts: []}
  - alertname: ColocationWebhookSlow
    eval_time: 25m
    exp_alerts:
    - exp_labels: {severity: warning}
      exp_annotations:
        summary: "The 99th percentile of the webhook latency is 1.96s"
        description: "The API server gives up after 2 s and admits the pod unchanged."
- name: models
  interval: 1m
  input_series:
  - {series: 'colocation_function_drift{cluster="c1", function="guest/a"}', values: '-4.5x400'}
  - {series: 'colocation_function_drift{cluster="c1", function="guest/b"}', values: '3.5x400'}
  - {series: 'colocation_model_held_back{cluster="c1", reason="empty"}', values: '1x400'}
  - {series: 'colocation_model_held_back{cluster="c1", reason="pinned"}', values: '1x400'}
  - {series: 'colocation_usable_activations_ratio{cluster="c1"}', values: '0.5x400'}
  - {series: 'colocation_usable_activations_ratio{cluster="c2"}', values: '0.9x400'}
  alert_rule_test:
  - {alertname: ColocationFewUsableActivations, eval_time: 2h, exp_alerts: []}
  - alertname: ColocationFewUsableActivations
    eval_time: 3h10m
    exp_alerts:
    - exp_labels: {severity: warning, cluster: c1}
      exp_annotations:
        summary: "c1: the node is known for only 50% of the activations"
        description: "Set openwhisk.invoker_namespace to read the invokers' logs. `colocate doctor` says what else is missing."
  - {alertname: ColocationModelDrifting, eval_time: 50m, exp_alerts: []}
  - alertname: ColocationModelDrifting
    eval_time: 70m
    exp_alerts:
    - exp_labels: {severity: warning, cluster: c1, function: guest/a}
      exp_annotations:
        summary: "c1: guest/a deviates from its model"
        description: "Recent durations are 4.5 standard deviations off. If this lasts, the next slice of time adapts the model."
  - {alertname: ColocationModelHeldBack, eval_time: 5h, exp_alerts: []}
  - alertname: ColocationModelHeldBack
    eval_time: 6h10m
    exp_alerts:
    - exp_labels: {severity: warning, cluster: c1, reason: empty}
      exp_annotations:
        summary: "c1: the newest model has no pairs and was not selected"
        description: "List the models with `colocate learn --list`, and select one with `--use`."
- name: a region at its reset limit, and one that resets
  interval: 1m
  input_series:
  - {series: 'colocation_region_state{cluster="c1", namespace="ns", stream_job="j", region="0"}', values: '4x3 5x10'}
  - {series: 'colocation_region_state{cluster="c1", namespace="ns", stream_job="j", region="1"}', values: '4x20'}
  alert_rule_test:
  - {alertname: ColocationRegionAtResetLimit, eval_time: 4m, exp_alerts: []}
  - alertname: ColocationRegionAtResetLimit
    eval_time: 8m
    exp_alerts:
    - exp_labels: {severity: critical, cluster: c1, namespace: ns, stream_job: j, region: "0"}
      exp_annotations:
        summary: "Region 0 of ns/j has no reset attempts left"
        description: "The region stays stopped until you run `colocate streams reset --force`."
- name: a replica whose writer went silent, and one that hears of it
  interval: 1m
  input_series:
  - {series: 'colocation_replica_staleness_seconds{instance="a:8443"}', values: '0+60x60'}
  - {series: 'colocation_replica_staleness_seconds{instance="b:8443"}', values: '5x60'}
  alert_rule_test:
  - {alertname: ColocationReplicaStale, eval_time: 10m, exp_alerts: []}
  - alertname: ColocationReplicaStale
    eval_time: 12m
    exp_alerts:
    - exp_labels: {severity: warning, instance: "a:8443"}
      exp_annotations:
        summary: "Replica a:8443 has not reached the writer for 12m 0s"
        description: "The replica serves its last snapshot and queues decisions on disk. Check the writer's pod and log."
- name: a gap that stays open, one that is filled, a short one and a lost one
  interval: 1m
  input_series:
  - series: 'colocation_source_gap_seconds{cluster="c1", source="usage", reason="empty", state="open", instance="a"}'
    values: '1800x90'
  - series: 'colocation_source_gap_seconds{cluster="c1", source="usage", reason="empty", state="open", instance="b"}'
    values: '1800x90'
  - series: 'colocation_source_gap_seconds{cluster="c2", source="usage", reason="empty", state="open", instance="a"}'
    values: '1800x30 stale'
  - series: 'colocation_source_gap_seconds{cluster="c3", source="usage", reason="empty", state="open", instance="a"}'
    values: '300x90'
  - series: 'colocation_source_gap_seconds{cluster="c4", source="usage", reason="empty", state="lost", instance="a"}'
    values: '1800x90'
  alert_rule_test:
  - {alertname: ColocationCollectionGapsOpen, eval_time: 59m, exp_alerts: []}
  - alertname: ColocationCollectionGapsOpen
    eval_time: 61m
    exp_alerts:
    - exp_labels: {severity: warning, cluster: c1, source: usage, reason: empty}
      exp_annotations:
        summary: "c1: source usage is missing 30m 0s of data: empty"
        description: "Each collection retries the gaps. Run `colocate doctor` to see their time ranges and causes."
- name: lost gaps alert for an hour after each loss, and not after an interruption of scraping
  interval: 1m
  input_series:
  - series: 'colocation_source_gap_seconds{cluster="c1", source="usage", reason="empty", state="lost", instance="a"}'
    values: '_x10 1800x109 3000x79 _x90 3000x30'
  - series: 'colocation_source_gap_seconds{cluster="c2", source="usage", reason="empty", state="lost", instance="a"}'
    values: '_x10 300x300'
  - series: 'colocation_source_gap_seconds{cluster="c3", source="usage", reason="empty", state="open", instance="a"}'
    values: '1800x300'
  alert_rule_test:
  - {alertname: ColocationCollectionGapsLost, eval_time: 9m, exp_alerts: []}
  - alertname: ColocationCollectionGapsLost
    eval_time: 11m
    exp_alerts:
    - exp_labels: {severity: warning, cluster: c1, source: usage, reason: empty}
      exp_annotations:
        summary: "c1: source usage lost 30m 0s of data: empty"
        description: "The gaps are no longer retried. Run `colocate doctor` to see their time ranges and causes."
  - {alertname: ColocationCollectionGapsLost, eval_time: 75m, exp_alerts: []}
  - alertname: ColocationCollectionGapsLost
    eval_time: 125m
    exp_alerts:
    - exp_labels: {severity: warning, cluster: c1, source: usage, reason: empty}
      exp_annotations:
        summary: "c1: source usage lost 20m 0s of data: empty"
        description: "The gaps are no longer retried. Run `colocate doctor` to see their time ranges and causes."
  - {alertname: ColocationCollectionGapsLost, eval_time: 190m, exp_alerts: []}
  - {alertname: ColocationCollectionGapsLost, eval_time: 300m, exp_alerts: []}
- name: a disk that stays almost full, but not the temporary copy of a backup
  interval: 1m
  input_series:
  - {series: colocation_store_disk_free_ratio, values: '0.05x9 0.5x9 0.08x20'}
  alert_rule_test:
  - {alertname: ColocationStoreDiskAlmostFull, eval_time: 9m, exp_alerts: []}
  - alertname: ColocationStoreDiskAlmostFull
    eval_time: 36m
    exp_alerts:
    - exp_labels: {severity: warning}
      exp_annotations:
        summary: "Only 8% of the store's disk is free"
        description: "On a full disk, collection and training fail. Enlarge the volume, or delete other files from it."
- name: a store that holds 30 days of runs, and then only 3
  interval: 1m
  input_series:
  - {series: colocation_store_run_capacity_seconds, values: '2592000x69 259200x70'}
  - {series: colocation_store_retention_seconds, values: '2592000x140'}
  alert_rule_test:
  - {alertname: ColocationStoreTooSmall, eval_time: 100m, exp_alerts: []}
  - alertname: ColocationStoreTooSmall
    eval_time: 135m
    exp_alerts:
    - exp_labels: {severity: warning}
      exp_annotations:
        summary: "Only 3d 0h 0m 0s of runs will fit into the store"
        description: "Older runs expire early, after the model has learned from them. Enlarge the volume or store.max_size, or shorten store.retention."
- name: a damaged file until it is deleted, and a database until it is restored
  interval: 1m
  input_series:
  - {series: 'colocation_store_damaged_files{kind="snapshot"}', values: '0x4 1x14 0x10'}
  - {series: 'colocation_store_unusable{kind="database"}', values: '0x4 1x14 0x10'}
  - {series: 'colocation_store_unusable{kind="control"}', values: '0x30'}
  alert_rule_test:
  - {alertname: ColocationStoreDamaged, eval_time: 4m, exp_alerts: []}
  - alertname: ColocationStoreDamaged
    eval_time: 6m
    exp_alerts:
    - exp_labels: {severity: warning, kind: snapshot}
      exp_annotations:
        summary: "A damaged snapshot file was moved aside"
        description: "Run `colocate doctor` to see what was lost, and check the disk. Delete the *.damaged-* files to clear this alert."
  - {alertname: ColocationStoreDamaged, eval_time: 21m, exp_alerts: []}
  - {alertname: ColocationStoreUnusable, eval_time: 9m, exp_alerts: []}
  - alertname: ColocationStoreUnusable
    eval_time: 11m
    exp_alerts:
    - exp_labels: {severity: critical, kind: database}
      exp_annotations:
        summary: "The database file is damaged and must be restored"
        description: "Commands that need this file fail. Run `colocate store restore` with a backup."
  - {alertname: ColocationStoreUnusable, eval_time: 21m, exp_alerts: []}
- name: a halted trial until it is reset, once for all replicas
  interval: 1m
  input_series:
  - {series: 'colocation_trial_halted{cluster="c1", namespace="shop", design="holdout", instance="a"}', values: '0x4 1x4 stale _ 1x7 stale'}
  - {series: 'colocation_trial_halted{cluster="c1", namespace="shop", design="holdout", instance="b"}', values: '0x5 1x3 stale'}
  - {series: 'colocation_trial_halted{cluster="c1", namespace="_all", design="switchback", instance="a"}', values: '0x29 1x5'}
  alert_rule_test:
  - {alertname: ColocationTrialHalted, eval_time: 4m, exp_alerts: []}
  - alertname: ColocationTrialHalted
    eval_time: 11m  # Both servers are restarting.
    exp_alerts:
    - exp_labels: {severity: warning, cluster: c1, namespace: shop}
      exp_annotations:
        summary: "c1: the guardrail returned namespace shop to observe mode"
        description: >-
          Advised pods were slower than held-out pods, or stayed Pending more often. See `colocate trial status`. To lift the halt, run
          `colocate trial reset --cluster c1 --namespace shop`.
  - {alertname: ColocationTrialHalted, eval_time: 26m, exp_alerts: []}
  - alertname: ColocationTrialHalted
    eval_time: 31m
    exp_alerts:
    - exp_labels: {severity: warning, cluster: c1, namespace: _all}
      exp_annotations:
        summary: "c1: the guardrail returned the cluster to observe mode"
        description: >-
          Advised pods were slower than held-out pods, or stayed Pending more often. See `colocate trial status`. To lift the halt, run
          `colocate trial reset --cluster c1`.
