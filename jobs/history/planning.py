"""The one path from ranked findings to their plan.

A scan calls `complete_findings` directly. Training calls it through `update_plan` and publishes the result, which
the commands and the server only read. The manifests that the plan was made from are never stored.
"""

import dataclasses
from collections.abc import Callable, Collection, Mapping
from contextlib import closing, suppress
from datetime import datetime, timedelta
from functools import partial
from typing import Final

import pyarrow as pa
import pyarrow.compute as pc
import structlog
from duckdb import DuckDBPyConnection
from msgspec.structs import replace

from featurestore.arrow_conversion import to_frame
from featurestore.findings import acceptance, incident_pairs, published
from featurestore.findings.baseline_check import compare_scans
from featurestore.findings.measurements import add_measurements
from featurestore.findings.tracking import track_findings
from featurestore.records.findings import CpuLimit, Findings
from featurestore.records.hourly_loss import DAY
from featurestore.registry import findings_table, models
from featurestore.registry.snapshot_builder import build_snapshot
from featurestore.snapshot import Snapshot, iter_rows, map_function_namespaces
from featurestore.store import loss_queries, window_queries
from featurestore.store.action_pods import read_function_index
from featurestore.store.database import Store
from featurestore.store.pod_starts import read_pod_starts
from featurestore.training.model_plots import save_plots
from jobs.config import KubernetesSettings, PrometheusSettings, Settings, client_factories
from pipeline.clients.kubeconfig import resolve_context
from pipeline.collectors import throttling, workloads
from pipeline.collectors.cluster_state import read_cluster_state
from pipeline.errors import BadInput, ColocationError
from pipeline.objects.cluster_state import ClusterState, Throttling
from pipeline.records import Period
from pipeline.schemas import WINDOWS
from rules.remedies import functions as function_remedy
from rules.remedies.delivery.helm_values import ValuesFinder
from rules.remedies.model.cluster import Cluster
from rules.remedies.model.patches import read_mapping
from rules.remedies.plan import add_plan
from rules.view.policy_settings import MODES, Mode, Policy
from rules.webhook_status import list_avoidable

#: The findings are measured in at most this many of the newest windows.
MAX_WINDOWS: Final = 2_500_000
#: The throttling by container is read for this long before the end of a workload's worst window.
_THROTTLING_PERIOD: Final = timedelta(hours=1)

#: Reads the throttling by container of one pod in a period, or raises a `ColocationError`.
ReadThrottling = Callable[[str, Period], Mapping[str, Throttling]]

_log = structlog.get_logger(__name__)


def complete_findings(
    findings: Findings,
    windows: pa.Table,
    read_state: Callable[[], ClusterState],
    read_throttling: ReadThrottling,
    *,
    baseline: Findings | None = None,
    unreported: Findings | None = None,
    functions: Collection[str] = (),
    mode: Mode | None = "observe",
    reach: function_remedy.WebhookReach | None = None,
    for_teams: bool = False,
    charts: Mapping[str, ValuesFinder] | None = None,
) -> Findings:
    """Add the measurements, the comparison with a baseline, the acceptances, and the plan.

    Args:
        findings: The ranked findings.
        windows: The rows of `pipeline.schemas.WINDOWS` that they rest on.
        read_state: Reads the cluster's objects. If it raises a `ColocationError`, the plan is made without them.
        read_throttling: Tells the plan which container a CPU limit throttles.
        baseline: The findings of an earlier scan.
        unreported: The findings that a filter has left out. The plan must not harm their victims.
        functions: The workloads that are functions. The webhook is their remedy.
        mode: The webhook's mode for their pods, or None if it serves another cluster.
        reach: Which of their activations the webhook can help.
        for_teams: Whether to add the plan of each harmed namespace.
        charts: The charts with which Helm values are proven, by release.
    """
    of_functions = [finding for finding in findings.findings if finding.victim in functions]
    of_services = [finding for finding in findings.findings if finding.victim not in functions]
    findings = replace(findings, findings=of_services)
    planner = partial(add_plan, unreported=unreported, for_teams=for_teams, charts=charts)
    findings = _plan_services(findings, windows, read_state, read_throttling, baseline, planner, functions)
    resolved = findings.resolved_subjects
    unresolved = [finding for finding in of_functions if finding.subject not in resolved]
    plan = list(findings.plan)
    for action in function_remedy.propose(unresolved, functions, mode, reach):
        plan.append(replace(action, rank=len(plan) + 1))
    ranked = sorted(findings.findings + of_functions, key=lambda finding: finding.rank)
    return replace(findings, findings=ranked, plan=plan)


def _plan_services(
    findings: Findings,
    windows: pa.Table,
    read_state: Callable[[], ClusterState],
    read_throttling: ReadThrottling,
    baseline: Findings | None,
    planner: Callable[..., Findings],
    functions: Collection[str],
) -> Findings:
    if windows.num_rows:
        findings = add_measurements(findings, windows)
    finished = incident_pairs.list_finished_jobs(findings, windows)
    if finished:
        note = f"The plan omits {', '.join(finished)}, because a Job that ran once and has finished needs no action."
        findings = replace(findings, notes=[note, *findings.notes])
    pairs = incident_pairs.list_planned_pairs(findings, finished)
    if not (acceptance.list_topics(findings) or findings.other_causes or baseline):
        return findings
    cluster = None
    notes = []
    try:
        state = read_state()
    except ColocationError as error:
        notes.append(
            f"The plan was made without the Kubernetes API ({error}), so placement, quotas, autoscalers, disruption"
            " budgets and the managers of the workloads were not checked."
        )
    else:
        by_container = _find_throttled_containers(findings, windows, read_throttling)
        cluster = Cluster.load(dataclasses.replace(state, throttling=by_container))
        findings = acceptance.add_acceptances(findings, partial(_read_accepted, cluster), state.uid, functions)
    if baseline:
        checks = [cluster.is_kept_apart] if cluster else []
        check = compare_scans(baseline, findings, windows, *checks)
        findings = replace(findings, baseline=incident_pairs.compare_incidents(check, baseline, findings, windows))
    has_memory_incident = any(pair.resource == "memory" for pair in pairs)
    peaks = incident_pairs.measure_peaks(windows, "memory_bytes") if has_memory_incident else {}
    planned = planner(replace(findings, findings=pairs), cluster, memory_peaks=peaks)
    findings = replace(planned, findings=findings.findings)
    if not findings.plan:
        return findings
    return replace(findings, notes=notes + findings.notes)


def _read_accepted(cluster: Cluster, workload: str) -> str | None:
    """Join the annotation of a workload's pod template, which most charts can set, with that of the workload."""
    if not cluster.has_manifest(workload):
        return None
    template = cluster.template(workload)
    if not template:
        template = max(cluster.pods_of(workload), key=lambda pod: pod.record.created).manifest
    annotations = [
        read_mapping(manifest, "metadata", "annotations") for manifest in (template, cluster.controller(workload))
    ]
    return ",".join(str(values.get(acceptance.ANNOTATION, "")) for values in annotations)


def _find_throttled_containers(
    findings: Findings, windows: pa.Table, read_throttling: ReadThrottling
) -> dict[str, Mapping[str, Throttling]]:
    """Look into the most throttled pod of each workload that its limit slows down."""
    by_workload = {}
    for finding in findings.other_causes:
        if not isinstance(finding, CpuLimit):
            continue
        rows = to_frame(windows.filter(pc.equal(windows["workload"], finding.victim)))
        for _, worst in rows.nlargest(1, "throttled_ratio").iterrows():
            end = worst["time"].to_pydatetime() + timedelta(seconds=worst["seconds"])
            period = Period(end - _THROTTLING_PERIOD, end)
            with suppress(ColocationError):  # The plan then says that the container is unknown.
                by_workload[finding.victim] = read_throttling(worst["pod"], period)
    return by_workload


def update_plan(settings: Settings, store: Store, cluster: str, at: datetime) -> None:
    """Plan for the cluster's active model and its current objects, and save the plan and the plots."""
    snapshot = store.read(lambda con: build_snapshot(con, at))
    if cluster not in snapshot.models:
        return
    api = next((entry.kubernetes for entry in settings.clusters if entry.name == cluster), None)
    prometheus = next((entry.prometheus for entry in settings.clusters if entry.name == cluster), None)
    policy = client_factories.build_policy(settings, cluster)
    try:
        findings = plan_model(store, snapshot, cluster, api, policy, prometheus)
        document = published.encode_plan(findings)
    except Exception:  # The plan reads every tenant's manifests. None of them may keep a model from being published.
        _log.exception("failed to make the plan", cluster=cluster)
        findings = published.rank_model(snapshot, cluster)
        document = None

    def save(con: DuckDBPyConnection) -> None:
        models.replace_plan(con, cluster, snapshot.models[cluster], document)
        findings_table.replace_findings(con, cluster, findings)

    store.write(save)
    save_plots(store, snapshot, cluster, findings)


def plan_model(
    store: Store,
    snapshot: Snapshot,
    cluster: str,
    api: KubernetesSettings | None,
    policy: Policy,
    prometheus: PrometheusSettings | None = None,
    length: timedelta = DAY,
) -> Findings:
    """Apply `complete_findings` to a cluster's model in the snapshot and its windows in the store.

    The findings report the last `length` of the data.
    """
    findings = published.rank_model(snapshot, cluster, length)
    if findings.until:
        # The snapshot has single hours for only a month, but a fix can be older.
        hours = store.read(lambda con: loss_queries.read_tracked_hours(con, cluster))
        findings = replace(findings, tracked=track_findings(findings, hours, findings.until))
    functions = published.list_functions(snapshot, cluster)
    windows = WINDOWS.empty_table()
    has_service_pairs = any(finding.victim not in functions for finding in findings.findings)
    has_culprits = any(incident.culprits for incident in findings.incidents)
    if findings.other_causes or findings.waiting or has_service_pairs or has_culprits:
        windows = _read_model_windows(store, cluster)
    mode = _find_function_mode(snapshot, cluster, policy) if policy.is_served else None
    read_state = partial(_read_state, api)
    read_throttling = partial(_read_throttling, prometheus)
    return complete_findings(
        findings,
        windows,
        read_state,
        read_throttling,
        functions=functions,
        mode=mode,
        for_teams=True,
        reach=_measure_reach(store, snapshot, cluster, findings, policy) if functions and findings.findings else None,
    )


def _read_model_windows(store: Store, cluster: str) -> pa.Table:
    model = store.read(lambda con: models.get_active_model(con, cluster))
    assert model and model.period_start and model.period_end
    until = model.period_end
    length = until - model.period_start
    period = store.read(lambda con: window_queries.choose_period(con, cluster, until, length, MAX_WINDOWS))
    if period is None:
        return WINDOWS.empty_table()
    return window_queries.read_windows(store, cluster, period)


def _measure_reach(
    store: Store, snapshot: Snapshot, cluster: str, findings: Findings, policy: Policy
) -> function_remedy.WebhookReach:
    model = store.read(lambda con: models.get_active_model(con, cluster))
    assert model and model.period_start and model.period_end
    period = Period(model.period_start, model.period_end)
    starts = store.read(lambda con: read_pod_starts(con, cluster, period))
    index = store.read(lambda con: read_function_index(con, cluster, policy.function_namespaces))
    recognised = [finding for finding in findings.findings if index.has_unique_name(finding.victim)]
    return function_remedy.WebhookReach(starts, list_avoidable(recognised, snapshot, cluster, policy))


def _read_state(api: KubernetesSettings | None) -> ClusterState:
    if api is None:
        raise BadInput("no connection to it is configured")
    client = client_factories.connect_kubernetes(api)
    objects = workloads.read_objects(client.list, function_labels=api.function_labels)
    return read_cluster_state(client.list, objects, resolve_context(api.kubeconfig, api.context))


def _read_throttling(prometheus: PrometheusSettings | None, pod: str, period: Period) -> dict[str, Throttling]:
    if prometheus is None:
        return {}
    with closing(client_factories.connect_prometheus(prometheus)) as client:
        return throttling.read_throttling(client, prometheus.match, pod, period)


def _find_function_mode(snapshot: Snapshot, cluster: str, policy: Policy) -> Mode:
    """Return the weakest mode among the namespaces in which function pods run, or else the default mode."""
    pods = iter_rows(snapshot["placements"], ["cluster", "namespace", "function"])
    namespaces = {pod["namespace"] for pod in pods if pod["cluster"] == cluster and pod["function"]}
    namespaces = namespaces or set(map_function_namespaces(snapshot, cluster).values())
    modes = [policy.mode_of(namespace, None) for namespace in namespaces]
    return min(modes, key=MODES.index, default=policy.mode)
