"""Keep the service's findings current: assess a cluster's stored data, and save the result for the snapshot.

A training does this for a week of windows. A collection reads only those that the new minutes are compared with.
"""

import dataclasses
from collections.abc import Callable, Collection, Sequence
from contextlib import closing
from datetime import datetime, timedelta
from functools import partial
from itertools import product
from pathlib import Path
from urllib.parse import quote

import pyarrow as pa
import pyarrow.compute as pc
import structlog
from duckdb import DuckDBPyConnection
from filelock import FileLock
from msgspec.structs import replace

from diagnosis.causes import rollouts
from diagnosis.findings.pod_conflicts import find_pod_conflicts
from diagnosis.findings.ranking import Evidence
from diagnosis.harm.traffic import add_runs, sort_by_workload
from diagnosis.harm.usual_level import REACH
from diagnosis.place.calls import add_traced_calls
from diagnosis.place.risen_functions import select_risen
from diagnosis.place.service_rows import measure_services
from diagnosis.problems import findings_table, published
from diagnosis.problems.alerts import AlertOptions
from diagnosis.problems.model_plots import save_plots
from diagnosis.team_access.namespaces import map_function_teams
from featurestore.records.finding_parts import SlowRevision
from featurestore.records.findings import Findings, NoisyNeighbour, SlowRollout
from featurestore.records.hourly_loss import DAY, HOUR, PARTS, RETENTION, REVISED_PERIOD, RISES, SERVICES, floor_hour
from featurestore.records.incidents import Incident
from featurestore.records.memory import Memory
from featurestore.snapshot import Snapshot, iter_rows, map_function_namespaces
from featurestore.store.engine.control_store import ControlStore
from featurestore.store.engine.database import Store
from featurestore.store.reads import run_sums, window_queries
from featurestore.store.reads.pod_starts import read_pod_starts
from featurestore.store.reads.workload_peaks import read_memory_peaks
from featurestore.store.tables import collected_windows, incident_queries, loss_queries, memory_tables, queries
from featurestore.store.writes.action_pods import read_function_index
from interference.registry import models
from interference.registry.snapshot_builder import build_snapshot, publish_snapshot
from interference.windows.claims import list_claims
from jobs.assessment import AssessmentOptions, assess, choose_windows
from jobs.config import KubernetesSettings, PrometheusSettings, Settings, client_factories
from jobs.history.sources import select_own_series
from jobs.trial.trial_store import list_trials
from pipeline.clients.service_account import read_own_namespace
from pipeline.collectors import memory_peaks, throttling, workloads
from pipeline.collectors.cluster_state import read_cluster_state
from pipeline.errors import BadInput, ColocationError
from pipeline.monitoring.inventory import take_inventory
from pipeline.objects.cluster_state import ClusterState, Throttling
from pipeline.records import Period
from pipeline.schemas import WINDOWS
from pipeline.workload_names import REGION_PREFIX
from remedies import functions as function_remedy
from remedies.state import WebhookTerms
from rules.view.function_arrays import namespace_of
from rules.view.policy_settings import MODES, Mode, Policy
from rules.webhook_status import explain_unavoidable, list_avoided

_log = structlog.get_logger(__name__)


def assess_and_publish(
    settings: Settings, store: Store, cluster: str, now: Callable[[], datetime], since: datetime | None = None
) -> Snapshot:
    """Apply `update_findings`, and publish the snapshot.

    The lock, and the time that is read under it, keep a slow training from replacing the work of a newer collection.

    Raises:
        BadInput: If the snapshot cannot be written.
    """
    with FileLock(f"{store.path}.findings.lock"):
        at = now()
        update_findings(settings, store, cluster, at, since)
        return publish_snapshot(store, settings.store.snapshot, at)


def update_findings(
    settings: Settings, store: Store, cluster: str, at: datetime, since: datetime | None = None
) -> None:
    """Assess the cluster's active model, its incidents and its current objects. Save the findings and the plots.

    If the stored data is known to have changed only `since` a time, the earlier loss and the circumstances of the
    earlier harm are not measured again.
    The states are saved before the plan is made, so a failure in the planner changes no state and no alert.

    The assessment reads every tenant's manifests, and none of them may hold back the findings. A job that runs out of
    time or memory is killed, so an assessment that follows an unfinished one leaves the manifests out.
    """
    api = next((entry.kubernetes for entry in settings.clusters if entry.name == cluster), None)
    prometheus = next((entry.prometheus for entry in settings.clusters if entry.name == cluster), None)
    prometheus = prometheus and select_own_series(store, cluster, prometheus)
    seen = store.read(lambda con: collected_windows.read_seen_metrics(con, cluster))
    inventory = take_inventory(seen, (at - DAY).timestamp(), at.timestamp(), has_api=api is not None)
    policy = client_factories.build_policy(settings, cluster)
    unfinished = _locate_marker(store, cluster)
    saved: list[Findings] = []

    def save(findings: Findings) -> None:
        findings = replace(findings, inventory=inventory)
        store.write(partial(_save_findings, cluster=cluster, findings=findings))
        saved.append(findings)

    def save_states(findings: Findings) -> None:
        if findings.all_causes:
            save(replace(findings, notes=[published.NO_PLAN_NOTE, *findings.notes]))

    snapshot = store.read(lambda con: build_snapshot(con, at))
    namespaces = map_function_namespaces(snapshot, cluster)
    trained = published.find_data_end(snapshot, cluster)
    alerting = AlertOptions(at, settings.alerts.slowdown_threshold, namespaces, trained, read_own_namespace())
    was_interrupted = unfinished.exists()
    unfinished.touch()
    try:
        findings = assess_store(
            store,
            snapshot,
            cluster,
            api,
            policy,
            prometheus,
            since=since,
            was_interrupted=was_interrupted,
            trial_scopes=_list_trial_scopes(settings, cluster),
            alerting=alerting,
            save=save_states,
        )
    except Exception:
        _log.exception("failed to make the plan" if saved else "failed to update the findings", cluster=cluster)
    else:
        save(findings)
    if not saved:  # The earlier findings remain, and the next attempt leaves the manifests out.
        return
    unfinished.unlink()
    if cluster in snapshot.models:
        save_plots(store, snapshot, cluster, saved[-1])


def is_assessed(store: Store, cluster: str) -> bool:
    """Return whether the cluster's last assessment was finished, with its plan."""
    report = store.read(lambda con: findings_table.read_report(con, cluster))
    has_plan = report is not None and published.NO_PLAN_NOTE not in report.notes
    return has_plan and not _locate_marker(store, cluster).exists()


def _locate_marker(store: Store, cluster: str) -> Path:
    """Return the file that exists from the start of an assessment until it has saved findings."""
    return Path(f"{store.path}.assessing.{quote(cluster, safe='')}")


def _save_findings(con: DuckDBPyConnection, cluster: str, findings: Findings) -> None:
    """Save the report and the memory in one transaction, so that a kill neither loses nor repeats an alert."""
    findings_table.replace_findings(con, cluster, findings)
    memory_tables.replace_memory(con, cluster, Memory.of(findings))


def assess_store(
    store: Store,
    snapshot: Snapshot,
    cluster: str,
    api: KubernetesSettings | None,
    policy: Policy,
    prometheus: PrometheusSettings | None = None,
    length: timedelta = DAY,
    *,
    since: datetime | None = None,
    was_interrupted: bool = False,
    trial_scopes: Collection[str] = (),
    alerting: AlertOptions | None = None,
    save: Callable[[Findings], None] = lambda findings: None,
) -> Findings:
    """Apply `assess` to a cluster's model in the snapshot and its history in the store.

    The findings report the last `length` of the data. If the last attempt `was_interrupted`, the `api` is not read.
    `since` is as in `update_findings`. `alerting` and `save` become `AssessmentOptions`.
    In the namespaces of `trial_scopes`, where "" stands for all, a trial withholds the advice from new pods.
    """
    evidence = published.read_evidence(snapshot, cluster, length)
    conflicts = store.read(lambda con: find_pod_conflicts(con, snapshot, cluster))
    evidence = dataclasses.replace(evidence, pod_conflicts=conflicts)
    newest, notes = _choose_windows(store, cluster, snapshot.created)
    previous = published.read_plan(snapshot, cluster)
    since = min(since, previous.until) if since and previous and previous.until else None
    read = newest
    if newest and since:
        # A slowdown shows only after an hour, and a revision after it has been compared.
        since = max(newest.since, since - SlowRevision.COMPARED)
        read = Period(max(newest.since, floor_hour(since - REACH)), newest.until)
    windows = sort_by_workload(window_queries.read_windows(store, cluster, read)) if read else WINDOWS.empty_table()
    period = _extend_period(evidence.period, newest, length)
    incidents: Sequence[Incident] = []
    if period:
        # The snapshot has only the newest incidents, and single hours for only a month. A fix can be older.
        oldest = period.until - RETENTION
        incidents = store.read(lambda con: incident_queries.read_incidents(con, cluster, oldest))
    if newest and read:
        revisions = _find_revisions(store, cluster, read, since, windows, incidents, previous or Findings())
        evidence = dataclasses.replace(evidence, revisions=revisions)
    model = store.read(lambda con: models.get_active_model(con, cluster))
    ends = [period.until if period else None, model.period_end if model else None]
    runs = None
    if until := max(filter(None, ends), default=None):
        first = min([until - REVISED_PERIOD, *([newest.since] if newest else [])])
        of_windows = Period(since or newest.since, newest.until) if newest else None
        runs = _update_delays(store, cluster, Period(since or first, until), of_windows, windows, evidence)
    if runs and len(times := runs.filter(pc.field("requests") > 0)["time"]):
        risen = Period(floor_hour(pc.min(times).as_py()), pc.max(times).as_py() + timedelta(minutes=1))
        if not (period and risen.until <= period.until + timedelta(minutes=1)):
            period = _extend_period(period, risen, length)  # A function without neighbours has no pair to date it.
    if period:
        loss = store.read(
            lambda con: loss_queries.read_loss(con, cluster, period.since, period.until - REVISED_PERIOD)
        )
        notes = [*evidence.notes, *notes]
        evidence = dataclasses.replace(evidence, period=period, incidents=incidents, loss=loss, notes=notes)
    peaks = store.read(lambda con: read_memory_peaks(con, cluster, newest)) if newest and read != newest else None
    options = AssessmentOptions(
        read_state=partial(_read_state, api, was_interrupted),
        read_throttling=partial(_read_throttling, prometheus),
        read_held_peak=partial(_read_held_peak, prometheus),
        read_allocatable=partial(_read_allocatable, snapshot, cluster, prometheus),
        previous=previous,
        memory=store.read(lambda con: memory_tables.read_memory(con, cluster)),
        memory_peaks=peaks,
        runs=runs,
        keeps_measurements=since is not None,
        alerting=alerting,
        functions=published.list_functions(snapshot, cluster),
        cluster=cluster,
        mode=_find_function_mode(snapshot, cluster, policy) if policy.is_served else None,
        measure_reach=partial(_measure_reach, store, snapshot, cluster, policy),
        find_webhook_terms=partial(_find_webhook_terms, snapshot, cluster, policy, trial_scopes),
        for_teams=True,
        function_teams=map_function_teams(snapshot, cluster),
        save_states=save,
    )
    return assess(evidence, windows, options)


def _extend_period(period: Period | None, windows: Period | None, length: timedelta) -> Period | None:
    """Move the reported period to the end of the windows, whose newest minutes are about to be measured."""
    if windows is None or (period and period.until >= windows.until):
        return period
    start = min(period.since, windows.since) if period else windows.since
    return Period(max(start, floor_hour(windows.until - length)), windows.until)


def _choose_windows(store: Store, cluster: str, now: datetime) -> tuple[Period | None, list[str]]:
    """Apply `choose_windows` to the newest windows, which include those that arrived after the model."""
    length = REVISED_PERIOD
    model = store.read(lambda con: models.get_active_model(con, cluster))
    if model and model.period_start and model.period_end:
        length = max(length, model.period_end - model.period_start)
    return choose_windows(store, cluster, now, length)


def _find_revisions(
    store: Store,
    cluster: str,
    period: Period,
    since: datetime | None,
    windows: pa.Table,
    incidents: Sequence[Incident],
    previous: Findings,
) -> list[SlowRevision]:
    """Return the slow revisions in the windows of a period or `since` a time, and those that were found before."""
    calls = store.read(lambda con: queries.read_workload_calls(con, cluster))
    earlier = [each for cause in previous.other_causes if isinstance(cause, SlowRollout) for each in cause.revisions]
    revisions = rollouts.find_slow_revisions(windows, list_claims(incidents, period), calls, since, earlier)
    current = {(each.workload, each.start) for each in revisions}
    for revision in earlier:
        is_out_of_reach = revision.start < period.since + SlowRevision.COMPARED
        is_decided = revision.start < period.until - 2 * SlowRevision.COMPARED
        if is_out_of_reach and is_decided and (revision.workload, revision.start) not in current:
            revisions.append(revision)
    return revisions


def _update_delays(
    store: Store, cluster: str, of_runs: Period, of_windows: Period | None, windows: pa.Table, evidence: Evidence
) -> pa.Table | None:
    """Store the result of `measure_services` for the periods of the runs and the `windows`, which can be longer.

    Returns:
        The sums of the runs that were measured, if any.
    """
    updates: list[tuple[Period, list[str] | None]] = []
    if of_windows:
        hour = floor_hour(of_windows.since)
        has_earlier = store.read(lambda con: loss_queries.has_loss_before(con, cluster, SERVICES, hour))
        if has_earlier and pc.min(windows["time"]).as_py() > hour:
            hour += HOUR  # A part of the first hour must not replace the whole.
        updates.append((Period(hour, of_windows.until), None))
    read = Period(floor_hour(of_runs.since - REACH), of_runs.until)
    sums = store.read(lambda con: run_sums.sum_activations(con, cluster, read))
    sums = sums.filter(~pc.starts_with(pc.field("workload"), REGION_PREFIX))
    if functions := sums.filter(pc.field("requests") > 0)["workload"].unique().to_pylist():
        since = max(of_runs.since, pc.min(sums["time"]).as_py())
        updates.append((Period(floor_hour(since), of_runs.until), functions))
    if not updates:
        return None
    first = min(period.since for period, _ in updates)
    loss = store.read(lambda con: loss_queries.read_loss(con, cluster, first - REACH, first - REACH))
    calls = store.read(lambda con: queries.read_calls(con, cluster, floor_hour(first - REACH), of_runs.until))
    if len(sums := select_risen(sums, loss)):
        callers = sums["workload"].unique().to_pylist()
        calls = add_traced_calls(calls, store.read(lambda con: run_sums.sum_calls(con, cluster, read, callers)))
        windows = add_runs(windows, sums)
    rows = measure_services(windows, loss, first, evidence.revisions, calls, with_parts=True)

    def replace_rows(con: DuckDBPyConnection) -> None:
        for (period, victims), source in product(updates, (SERVICES, RISES, PARTS)):
            is_inside = (pc.field("hour") >= period.since) & (pc.field("hour") < period.until)
            own = rows.filter(is_inside & (pc.field("source") == source))
            own = own if victims is None else own.filter(pc.field("victim").isin(victims))
            loss_queries.replace_loss(con, cluster, source, period, own, victims)

    store.write(replace_rows)
    return sums


def _measure_reach(
    store: Store, snapshot: Snapshot, cluster: str, policy: Policy, findings: Sequence[NoisyNeighbour]
) -> function_remedy.WebhookReach:
    model = store.read(lambda con: models.get_active_model(con, cluster))
    assert model and model.period_start and model.period_end
    period = Period(model.period_start, model.period_end)
    starts = store.read(lambda con: read_pod_starts(con, cluster, period))
    index = store.read(lambda con: read_function_index(con, cluster, policy.function_namespaces))
    recognised = {function: each for function, each in starts.items() if index.has_unique_name(function)}
    return function_remedy.WebhookReach(recognised, explain_unavoidable(findings, snapshot, cluster, policy))


def _list_trial_scopes(settings: Settings, cluster: str) -> set[str]:
    try:
        trials = [stored.trial for stored in list_trials(ControlStore(settings.store.control))]
    except ColocationError:  # The webhook then gives no advice either.
        return {""}
    return {trial.namespace for trial in trials if trial.cluster == cluster and trial.state != "stopped"}


def _find_webhook_terms(
    snapshot: Snapshot,
    cluster: str,
    policy: Policy,
    trial_scopes: Collection[str],
    findings: Sequence[NoisyNeighbour],
) -> WebhookTerms:
    advised = [each for each in findings if {"", namespace_of(each.victim)}.isdisjoint(trial_scopes)]
    return WebhookTerms(list_avoided(advised, snapshot, cluster, policy), policy.label_prefix)


def _read_state(api: KubernetesSettings | None, was_interrupted: bool) -> ClusterState:
    if api is None:
        raise BadInput("no connection to it is configured")
    if was_interrupted:
        raise BadInput(
            "the last attempt did not finish; if this recurs, raise schedule.job_limit or the memory limit"
        )
    from pipeline.clients.kubeconfig import resolve_context  # Slow to import, like the client.

    client = client_factories.connect_kubernetes(api)
    objects = workloads.read_objects(client.list, function_labels=api.function_labels)
    return read_cluster_state(client.list, objects, resolve_context(api.kubeconfig, api.context))


def _read_throttling(prometheus: PrometheusSettings | None, pod: str, period: Period) -> dict[str, Throttling]:
    if prometheus is None:
        return {}
    with closing(client_factories.connect_prometheus(prometheus)) as client:
        return throttling.read_throttling(client, prometheus.match, pod, period)


def _read_held_peak(prometheus: PrometheusSettings | None, pod: str, period: Period) -> float | None:
    if prometheus is None:
        return None
    with closing(client_factories.connect_prometheus(prometheus)) as client:
        return memory_peaks.read_held_peak(client, prometheus.match, pod, period)


def _read_allocatable(
    snapshot: Snapshot, cluster: str, prometheus: PrometheusSettings | None, period: Period
) -> dict[str, float]:
    nodes = snapshot["nodes"].filter(pc.field("cluster") == cluster)
    if len(nodes) or prometheus is None:
        return memory_peaks.index_allocatable(nodes)
    with closing(client_factories.connect_prometheus(prometheus)) as client:
        return memory_peaks.read_allocatable(client, prometheus.match, period)


def _find_function_mode(snapshot: Snapshot, cluster: str, policy: Policy) -> Mode:
    """Return the weakest mode among the namespaces in which function pods run, or else the default mode."""
    pods = iter_rows(snapshot["placements"], ["cluster", "namespace", "function"])
    namespaces = {pod["namespace"] for pod in pods if pod["cluster"] == cluster and pod["function"]}
    namespaces = namespaces or set(map_function_namespaces(snapshot, cluster).values())
    modes = [policy.mode_of(namespace, None) for namespace in namespaces]
    return min(modes, key=MODES.index, default=policy.mode)
