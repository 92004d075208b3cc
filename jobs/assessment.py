"""The one path from evidence to findings and their plan. The scan, the Python API and the service call `assess`.

Each stage returns its own result, and the report joins them. The manifests that the plan is made from are never
stored.
"""

import dataclasses
import math
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Final

import pyarrow as pa
from msgspec.structs import replace

from diagnosis.facts.circumstances import History, add_measurements, read_history
from diagnosis.findings import acceptance
from diagnosis.findings.harm import add_harm
from diagnosis.findings.joining import join_statuses, limit_durations
from diagnosis.findings.ranking import Evidence, build_findings, rank_findings
from diagnosis.findings.rises import drop_rises
from diagnosis.findings.status import Case, decide_statuses, has_been_silent, list_unsupported
from diagnosis.harm.course import Course, read_courses
from diagnosis.harm.impact import list_felt, rate_harm
from diagnosis.harm.loss_rows import select_certain, select_loss
from diagnosis.place.dependencies import add_callers_cost, link_dependencies
from diagnosis.problems.alerts import AlertOptions, update_alerts
from diagnosis.problems.grouping import add_problems, group_problems, join_findings, link_actions
from diagnosis.problems.steps import insert_steps
from diagnosis.proofs import baseline_check, changes, obstacles
from diagnosis.proofs.selection import FixTests, Prover
from featurestore.arrow_conversion import to_records
from featurestore.records.findings import CpuLimit, Finding, Findings, NoisyNeighbour
from featurestore.records.hourly_loss import RETENTION, REVISED_PERIOD
from featurestore.records.load_curves import LoadCurve, read_curves
from featurestore.records.memory import Memory
from featurestore.records.problems import Alert
from featurestore.records.proofs import Proof, Reference
from featurestore.store.engine.database import Store
from featurestore.store.reads import window_queries
from featurestore.store.reads.workload_peaks import measure_peaks
from interference.windows.claims import list_claims, mark_windows
from pipeline.errors import ColocationError
from pipeline.objects.cluster_state import ClusterState, Throttling
from pipeline.records import Period
from pipeline.workload_names import WorkloadName
from remedies import functions as function_remedy
from remedies import known_changes
from remedies.delivery.helm_values import ValuesFinder
from remedies.inputs.cluster_load import read_cluster_load
from remedies.inputs.memory_excess import MIN_SHARE, MemoryExcess, find_memory_excess
from remedies.memory_risks import list_risks
from remedies.model.cluster import Cluster
from remedies.model.patches import read_mapping
from remedies.options.placement.batch_pool import is_accepted_harm
from remedies.options.resources.reserve import list_unprotected
from remedies.options.restrain import is_advisor
from remedies.plan import add_plan, build_state, describe_state
from remedies.state import PlanState, WebhookTerms
from rules.view.policy_settings import Mode

#: The findings are measured in this many of the newest windows, or in the newest day if that has more.
MAX_WINDOWS: Final = 2_500_000
#: The throttling by container is read for this long before the end of a workload's worst window.
_THROTTLING_PERIOD: Final = timedelta(hours=1)
_ALL_TIME: Final = Period(datetime.min.replace(tzinfo=UTC), datetime.max.replace(tzinfo=UTC))

#: Reads the throttling by container of one pod in a period, or raises a `ColocationError`.
ReadThrottling = Callable[[str, Period], Mapping[str, Throttling]]
#: The same for its peak of memory without reclaimable cache, which is None if no series shows it.
ReadHeldPeak = Callable[[str, Period], float | None]


@dataclass(frozen=True, kw_only=True)
class AssessmentOptions:
    """What `assess` may use besides the evidence.

    Attributes:
        read_state: Reads the cluster's objects. If it raises a `ColocationError`, the plan is made without them.
        read_throttling: Tells the plan which container a CPU limit throttles.
        read_held_peak: Tells the risks how much of a pod's working set is not cache.
        read_allocatable: Reads each node's allocatable memory at the end of a period. Risks need it.
        baseline: The findings of an earlier scan, each of which gets an outcome.
        previous: The service's last report.
        memory: The service's memory. By default, it is what the `baseline` or the `previous` report holds.
        memory_peaks: The most memory that a pod of each workload has used, if the windows are only the newest.
        runs: The sums of the runs of the functions that took longer than usual.
        keeps_measurements: Whether the findings without new harm keep what the `previous` report has measured.
        alerting: How the service updates its alerts. A scan has none.
        functions: The workloads that are functions. The webhook is their remedy.
        cluster: The name of their cluster in the service's settings.
        mode: The webhook's mode for their pods, or None if it serves another cluster.
        measure_reach: Finds which activations of some findings the webhook can help.
        find_webhook_terms: Finds which victims of some findings the webhook would protect after a restart.
        for_teams: Whether to add the plan of each harmed namespace.
        function_teams: The namespace that may see each function.
        charts: The charts with which Helm values are proven, by release.
        save_states: Receives the findings with their states before the plan is made, which may fail.
    """

    read_state: Callable[[], ClusterState]
    read_throttling: ReadThrottling = lambda pod, period: {}
    read_held_peak: ReadHeldPeak = lambda pod, period: None
    read_allocatable: Callable[[Period], Mapping[str, float]] = lambda period: {}
    baseline: Findings | None = None
    previous: Findings | None = None
    memory: Memory | None = None
    memory_peaks: Mapping[str, float] | None = None
    runs: pa.Table | None = None
    keeps_measurements: bool = False
    alerting: AlertOptions | None = None
    functions: Collection[str] = ()
    cluster: str = ""
    mode: Mode | None = "observe"
    measure_reach: Callable[[Sequence[NoisyNeighbour]], function_remedy.WebhookReach | None] = lambda findings: None
    find_webhook_terms: Callable[[Sequence[NoisyNeighbour]], WebhookTerms | None] = lambda findings: None
    for_teams: bool = False
    function_teams: Mapping[str, str] | None = None
    charts: Mapping[str, ValuesFinder] | None = None
    save_states: Callable[[Findings], None] = lambda findings: None


def choose_windows(store: Store, cluster: str, now: datetime, length: timedelta) -> tuple[Period | None, list[str]]:
    """Return the period of the windows for `assess`, and a note if their number makes it shorter than `length`."""
    whole = store.read(lambda con: window_queries.choose_period(con, cluster, now, length))
    newest = store.read(lambda con: window_queries.choose_period(con, cluster, now, length, MAX_WINDOWS))
    if newest is None or newest == whole:
        return newest, []
    return newest, [
        "The history is large, so the plan and the tests of changes use only the usage since"
        f" {newest.since:%Y-%m-%d %H:%M} UTC. For harm that ended before then, scan with --until."
    ]


def assess(evidence: Evidence, windows: pa.Table, options: AssessmentOptions) -> Findings:
    """Return a cluster's findings with their states and their plan, given its rows of `pipeline.schemas.WINDOWS`."""
    baseline = options.baseline and baseline_check.follow_names(drop_rises(options.baseline), windows)
    previous = options.previous and drop_rises(options.previous)
    certain = dataclasses.replace(evidence, loss=select_certain(evidence.loss))
    built = build_findings(certain, baseline.all_causes if baseline else ())
    options = dataclasses.replace(options, baseline=baseline, previous=previous)
    findings = complete_findings(built, certain, windows, options)
    if evidence.period is None or len(certain.loss) == len(evidence.loss):
        return findings
    return add_problems(add_harm(findings, evidence.loss, evidence.period))


@dataclass(frozen=True, kw_only=True)
class _Inputs:
    """The inputs of the stages. None of them changes these.

    Attributes:
        evidence: The results of the fits and the incidents.
        loss: Its hourly loss in the reported period.
        history: The windows.
        excess: The pods that use far more memory than they request, by workload.
        cluster: The cluster's objects, if anything needs them.
        api_note: Why those could not be read, or "".
        options: The caller's options.
    """

    evidence: Evidence
    loss: pa.Table
    history: History
    excess: Mapping[str, list[MemoryExcess]]
    cluster: Cluster | None
    api_note: str
    options: AssessmentOptions

    @property
    def earlier(self) -> Findings:
        """The result of the earlier scan, or of the service's last assessment."""
        return self.options.baseline or self.options.previous or Findings()


def complete_findings(built: Findings, evidence: Evidence, windows: pa.Table, options: AssessmentOptions) -> Findings:
    """Apply the stages of `assess` that follow `build_findings`."""
    inputs = _read_inputs(built, evidence, windows, options)
    history = inputs.history
    findings, unfelt = _gather_evidence(built, inputs)
    state = describe_state(findings, inputs.cluster, history.memory_peaks)
    memory = _update_changes(options.memory or Memory.of(inputs.earlier), state, history, inputs.earlier.until)

    # Each of these results refers to the findings by their IDs.
    courses = read_courses(findings.all_causes, evidence.loss, evidence.incidents, evidence.period)
    tests = FixTests(findings, courses, evidence.loss, evidence.incidents, history.measurements)
    prover = Prover(tests, memory, partial(known_changes.find_remedy, state), inputs.cluster is not None, unfelt)
    proofs = prover.prove(findings.all_causes)
    references = _measure_references(findings, proofs, tests, options)
    cases = _list_cases(findings, courses, proofs, references, state, memory, inputs)
    statuses = decide_statuses(cases)

    # These read the findings as users see them.
    shown = rank_findings(limit_durations(findings.with_causes(join_statuses(cases, statuses))))
    acceptances = _read_acceptances(shown, inputs)
    report = replace(
        shown,
        problems=group_problems(shown),
        baseline=options.baseline and baseline_check.compare_scans(options.baseline, shown, tests, history),
        acceptances=acceptances.records,
        accepted_annotations=acceptances.annotations,
        changes=memory.changes,
        settings=memory.settings,
    )
    alerts = _list_alerts(report, memory, inputs)
    options.save_states(replace(report, alerts=alerts, chosen_fixes=memory.chosen_fixes))
    return replace(_add_plans(report, memory, inputs), alerts=alerts)


def _read_inputs(built: Findings, evidence: Evidence, windows: pa.Table, options: AssessmentOptions) -> _Inputs:
    claims = list_claims(evidence.incidents, _ALL_TIME)
    history = read_history(built, mark_windows(windows, claims), options.memory_peaks, options.runs)
    excess = _find_excess(history, evidence.period, options)
    cluster, api_note = _read_cluster(built, history, options, has_risks=bool(excess))
    return _Inputs(
        evidence=evidence,
        loss=select_loss(evidence.loss, evidence.period or _ALL_TIME),
        history=history,
        excess=excess,
        cluster=cluster,
        api_note=api_note,
        options=options,
    )


def _gather_evidence(built: Findings, inputs: _Inputs) -> tuple[Findings, set[str]]:
    """Measure the circumstances, and link the findings with one cause. Also return the IDs of the unfelt ones."""
    options = inputs.options
    nodes = inputs.cluster.state.nodes if inputs.cluster else ()
    earlier = inputs.earlier if options.keeps_measurements else None
    measured = add_measurements(built, inputs.history, options.functions, nodes, earlier)
    ratings = rate_harm(measured.all_causes, inputs.loss, proofs={})
    unfelt = {name for name, rating in ratings.items() if rating.level is None}
    solved = [each for each in (options.previous or Findings()).all_causes if each.is_solved]
    linked = link_dependencies(measured, unfelt, solved)
    return add_callers_cost(join_findings(linked, inputs.evidence.incidents, unfelt, solved)), unfelt


def _measure_references(
    findings: Findings, proofs: Mapping[str, Proof | None], tests: FixTests, options: AssessmentOptions
) -> dict[str, Reference | None]:
    """Only a scan keeps references for a later scan. The service has its memory instead."""
    if options.alerting:
        return {}
    return {each.id: tests.measure_reference(each, proofs[each.id]) for each in findings.all_causes}


def _read_acceptances(findings: Findings, inputs: _Inputs) -> acceptance.Acceptances:
    options = inputs.options
    if cluster := inputs.cluster:
        read_annotation = partial(_read_accepted, cluster)
        uid = cluster.state.uid
        return acceptance.read_acceptances(findings, read_annotation, uid, options.functions, inputs.earlier)
    if inputs.api_note and options.previous:
        return acceptance.keep_acceptances(findings, options.previous)
    return acceptance.Acceptances([], {})


def _list_alerts(findings: Findings, memory: Memory, inputs: _Inputs) -> list[Alert]:
    if inputs.options.alerting is None:
        return []
    alerting = dataclasses.replace(inputs.options.alerting, measurements=inputs.history.measurements)
    own = _list_own_culprits(findings, inputs.cluster, alerting.own_namespace)
    return update_alerts(findings, inputs.evidence.incidents, inputs.loss, memory.alerts, alerting, own)


def _list_own_culprits(findings: Findings, cluster: Cluster | None, namespace: str) -> set[str]:
    """Return the advisor's workloads among the culprits. Their namespace tells them from a tenant's imitation."""
    nearby = [each for each in findings.findings if WorkloadName.parse(each.aggressor).namespace == namespace]
    if not namespace or not nearby:
        return set()
    state = describe_state(findings, cluster)
    return {finding.aggressor for finding in nearby if is_advisor(state, finding)}


def _find_excess(
    history: History, period: Period | None, options: AssessmentOptions
) -> dict[str, list[MemoryExcess]]:
    """Apply `find_memory_excess`. A failing query must not hold back the findings."""
    if not history.memory_peaks:
        return {}
    # The newest windows may be later than the model, and a model without pairs has no period.
    searched = Period(period.since if period else history.end - timedelta(days=1), history.end)

    def read_held_peak(pod: str) -> float | None:
        with suppress(ColocationError):  # The risk then says that it may include cache.
            return options.read_held_peak(pod, searched)
        return None

    try:
        allocatable = options.read_allocatable(searched)
    except ColocationError:
        return {}
    if max(history.memory_peaks.values()) < MIN_SHARE * min(filter(None, allocatable.values()), default=math.inf):
        return {}
    return find_memory_excess(measure_peaks(history.windows, searched.since), allocatable, read_held_peak)


def _read_cluster(
    findings: Findings, history: History, options: AssessmentOptions, *, has_risks: bool
) -> tuple[Cluster | None, str]:
    """Return the cluster's objects if anything needs them, or a note on why they could not be read."""
    victims = {subject.victim for subject in acceptance.list_acceptable(findings)}
    has_other_cause = not all(map(function_remedy.is_crowd, findings.other_causes))
    if not (victims.difference(options.functions) or has_other_cause or has_risks):
        return None, ""
    try:
        state = options.read_state()
    except ColocationError as error:
        return None, (
            f"The plan was made without the Kubernetes API ({error}), so placement, quotas, autoscalers, disruption"
            " budgets and the managers of the workloads were not checked."
        )
    by_container = _find_throttled_containers(findings, history, options.read_throttling)
    return Cluster.load(dataclasses.replace(state, throttling=by_container)), ""


def _update_changes(memory: Memory, state: PlanState, history: History, last_read: datetime | None) -> Memory:
    """Add the changes and the settings that the windows and the API show, given when they were `last_read`."""
    if not len(history.windows):
        return memory
    involved = changes.list_involved(state.findings.all_causes)
    first = history.measurements.clock.start
    has_gap = last_read is None or last_read <= first + changes.ROLLOUT
    in_windows, last_values = changes.find_changes(history.measurements, involved, memory.settings if has_gap else {})
    in_windows = [change for change in in_windows if not known_changes.contradicts(state, change)]
    merged = changes.merge_changes(memory.changes, in_windows, first, has_gap=has_gap)
    settings = {}
    for workload in sorted(involved):
        old = memory.settings.get(workload, {})
        new = last_values.get(workload, {}) | known_changes.read_settings_of(state, workload)
        merged += known_changes.list_edits(state, workload, old, new, last_read)
        settings[workload] = old | new
    merged = sorted((each for each in merged if each.at > history.end - RETENTION), key=lambda each: each.at)
    return replace(memory, changes=merged, settings=settings)


def _list_cases(
    findings: Findings,
    courses: Mapping[str, Course],
    proofs: Mapping[str, Proof | None],
    references: Mapping[str, Reference | None],
    state: PlanState,
    memory: Memory,
    inputs: _Inputs,
) -> list[Case]:
    """Gather the evidence for each finding's status. Inherited delay has the obstacle of its origin."""
    evidence = inputs.evidence
    options = inputs.options
    causes = [replace(each, has_consent=is_accepted_harm(state, each)) for each in findings.all_causes]
    ratings = rate_harm(causes, inputs.loss, proofs)
    linked = {name for alert in memory.alerts for name in alert.linked}
    listed = linked | {finding.id for finding in (options.baseline or Findings()).all_causes}
    if period := evidence.period:
        unfelt = [each for each in causes if ratings[each.id].level is None]
        listed |= list_felt(unfelt, select_loss(evidence.loss, Period(period.until - REVISED_PERIOD, period.until)))
    previous = {finding.id: finding for finding in (options.previous or Findings()).all_causes}
    earlier = previous or {finding.id: finding for finding in (options.baseline or Findings()).all_causes}
    reasons = {
        each.id: _find_obstacle(each, courses[each.id], state, inputs.history, earlier.get(each.id))
        for each in causes
    }
    cases = []
    for finding in causes:
        obstacle = reasons[finding.id] or reasons.get(getattr(finding, "linked_id", ""), "")
        case = Case(
            finding=finding,
            proof=proofs[finding.id],
            reference=references.get(finding.id),
            course=courses[finding.id],
            rating=ratings[finding.id],
            is_known=finding.id in listed,
            obstacle=obstacle,
            is_unprotected=bool(obstacle and list_unprotected(state, [finding])),
            was_silent=has_been_silent(previous.get(finding.id), courses[finding.id]),
        )
        cases.append(case)
    return cases + list_unsupported(options.previous or Findings(), findings, linked, memory.proofs)


def _find_obstacle(
    finding: Finding, course: Course, state: PlanState, history: History, earlier: Finding | None
) -> str:
    is_finished = known_changes.is_job_finished(state, finding.subject.aggressor)
    return (
        known_changes.describe_removal(state, finding)
        or obstacles.describe_finished_job(finding, history, earlier, course.first_seen, is_finished=is_finished)
        or obstacles.describe_ended_rollout(finding, history)
    )


def _read_load_curves(evidence: Evidence) -> dict[str, LoadCurve]:
    return read_curves(to_records(evidence.workloads.filter(["workload", "load_curve", "cpu_inflation"])))


def _add_plans(report: Findings, memory: Memory, inputs: _Inputs) -> Findings:
    """Add the plans for services and functions and the risks, and give each problem its action."""
    planned = _plan_services(report, memory, inputs)
    risks = planned.risks
    if inputs.excess:
        risks = list_risks(build_state(planned, inputs.cluster, inputs.history.memory_peaks), inputs.excess)
    notes = [inputs.api_note, *planned.notes] if inputs.api_note and planned.plan else planned.notes
    return link_actions(_plan_functions(replace(planned, risks=risks, notes=notes), inputs.options))


def _plan_services(findings: Findings, memory: Memory, inputs: _Inputs) -> Findings:
    evidence = inputs.evidence
    history = inputs.history
    options = inputs.options
    of_services = [finding for finding in findings.supported if not _is_for_webhook(finding, options)]
    other_causes = [each for each in findings.other_causes if not function_remedy.is_crowd(each)]
    load = None
    if evidence.period and any(finding.needs_action for finding in findings.all_causes):
        load = read_cluster_load(history.windows, evidence.period, _read_load_curves(evidence))
    planned = add_plan(
        replace(findings, findings=of_services, other_causes=other_causes),
        inputs.cluster,
        history.memory_peaks,
        load=load,
        for_teams=options.for_teams,
        function_teams=options.function_teams,
        charts=options.charts,
        chosen_fixes=memory.chosen_fixes if options.for_teams else (),
        webhook=options.find_webhook_terms(of_services) if of_services else None,
    )
    return planned.with_causes(findings.all_causes)


def _plan_functions(findings: Findings, options: AssessmentOptions) -> Findings:
    unresolved = [each for each in findings.findings if each.needs_action and _is_for_webhook(each, options)]
    crowds = [each for each in findings.other_causes if function_remedy.is_crowd(each) and each.needs_action]
    if not (unresolved or crowds):
        return findings
    actions = function_remedy.propose(
        unresolved, options.mode, options.measure_reach(unresolved), crowds, options.cluster
    )
    return replace(findings, plan=insert_steps(findings, actions))


def _is_for_webhook(finding: NoisyNeighbour, options: AssessmentOptions) -> bool:
    return finding.victim in options.functions and finding.slowdown is not None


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
    findings: Findings, history: History, read_throttling: ReadThrottling
) -> dict[str, Mapping[str, Throttling]]:
    """Look into the most throttled pod of each workload that its limit slows down."""
    by_workload = {}
    for finding in findings.other_causes:
        if not isinstance(finding, CpuLimit):
            continue
        for _, worst in history.rows(finding.victim).nlargest(1, "throttled_ratio").iterrows():
            end = worst["time"].to_pydatetime() + timedelta(seconds=worst["seconds"])
            period = Period(end - _THROTTLING_PERIOD, end)
            with suppress(ColocationError):  # The plan then says that the container is unknown.
                by_workload[finding.victim] = read_throttling(worst["pod"], period)
    return by_workload
