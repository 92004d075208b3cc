"""Decide what alerts. Prometheus only delivers the `Alert` records that this module returns.

There is one alert for each problem and harmed namespace. Lost pods and failed requests start it at once. A slowdown
starts it when it was felt, by the thresholds in `featurestore.records.impact`. Alertmanager notifies again whenever a
label changes, so a firing alert keeps its name, and its severity only rises. After it has ended, only newer harm
starts it again. If a proof has ended it early and is then undone, that harm need only be enough to prolong it.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from typing import Final, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from msgspec.structs import replace

from diagnosis.findings.acceptance import identify_acceptance, list_accepted
from diagnosis.harm.delay import Delay, FindingGroup, identify_group, measure_delays
from diagnosis.harm.loss_rows import index_subjects
from diagnosis.harm.traffic import Measurements
from diagnosis.incidents.shortage_wording import SHORTAGE_WORDING
from diagnosis.problems.grouping import is_follower, list_suspects
from diagnosis.problems.titles import name_own_cause
from featurestore.numeric.coincidence import MARGIN_S
from featurestore.numeric.minutes import MINUTES_PER_HOUR
from featurestore.records.causes import CAUSES, Cause
from featurestore.records.finding_parts import Severity
from featurestore.records.findings import Dependency, Finding, Findings, NoisyNeighbour, Subject
from featurestore.records.hourly_loss import SERVICES
from featurestore.records.impact import IMPACT
from featurestore.records.incidents import HarmKind, Incident, rank_harm
from featurestore.records.problems import Alert, AlertName, Problem
from pipeline.formats import format_share, join_names
from pipeline.objects.workloads import omit_kind
from pipeline.workload_names import WorkloadName

#: The loss is dated by the minute, so an incident can appear to end this much before its harm.
_ROUNDING: Final = timedelta(minutes=1)
_DELAYS: Final = (HarmKind.LATENCY, HarmKind.WAITING)
_HARM_VERBS: Final = {
    HarmKind.OOM_KILL: "was OOM-killed",
    HarmKind.EVICTION: "was evicted",
    HarmKind.UNAVAILABLE: "became unavailable",
    HarmKind.ERRORS: "failed requests or probes",
    HarmKind.RESTART: "was restarted",
    HarmKind.LATENCY: "was slowed down",
    HarmKind.WAITING: "was slowed down",
}


@dataclass(frozen=True, slots=True)
class AlertOptions:
    """The circumstances of one update.

    Attributes:
        now: Its time.
        threshold: The impact over 60 minutes from which a slowdown alerts. A firing alert lasts down to half of it.
        function_namespaces: The Kubernetes namespace of each function.
        trained: The end of the model's data. The cause of later harm is known only from incidents.
        measurements: The newest windows, which show whether a slowdown has gone on since then.
        own_namespace: The namespace in which the advisor runs, or "" outside a cluster.
    """

    now: datetime
    threshold: float = IMPACT.alert
    function_namespaces: Mapping[str, str] = field(default_factory=dict)
    trained: datetime | None = None
    own_namespace: str = ""
    measurements: Measurements | None = None

    def find_namespace(self, workload: str) -> str:
        """Return the namespace that is notified of harm to a workload."""
        return self.function_namespaces.get(workload) or WorkloadName.parse(workload).namespace


class _Trigger(NamedTuple):
    """A reason to alert.

    Attributes:
        finding: The harmed finding.
        harm: What happened to its victim.
        last_harm: When that ended.
        ends_at: When it no longer alerts, or None if only a later assessment can tell.
        incident: The incident in which it happened, if any.
        impact: For a slowdown, the impact of its last hour.
    """

    finding: Finding
    harm: HarmKind
    last_harm: datetime
    ends_at: datetime | None
    incident: Incident | None = None
    impact: float = 0.0

    @property
    def severity(self) -> Severity:
        # Nobody could act at once on harm without a known cause.
        if self.finding.severity is Severity.CRITICAL and self.finding.root_cause is Cause.UNKNOWN:
            return Severity.WARNING
        return self.finding.severity


def update_alerts(
    findings: Findings,
    incidents: Iterable[Incident],
    loss: pa.Table,
    previous: Sequence[Alert],
    options: AlertOptions,
    own_workloads: Collection[str] = (),
) -> list[Alert]:
    """Return the alerts of `Findings.problems`, given their rows of `HOURLY_LOSS` and the last update's alerts.

    A mere slowdown by one of the advisor's `own_workloads` alerts its own namespace, because nobody else can end it.
    """
    now = options.now
    occurrences = {incident.id: incident for incident in incidents if not incident.is_provisional}
    accepted = list_accepted(findings)
    silenced = {finding.id for finding in findings.all_causes if identify_acceptance(finding) in accepted}
    audible = {each.id: each for each in findings.all_causes if _can_alert(each) and each.id not in silenced}
    delays = dict(measure_delays((each for each in audible.values() if each.severity is not Severity.INFO), loss))
    failures = _date_failures(loss)
    earlier = {(alert.problem, alert.namespace): alert for alert in previous}
    alerts = []
    reported: set[tuple[str, str]] = set()
    for problem in findings.problems:
        by_namespace = defaultdict(list)
        is_own = any(culprit in own_workloads for culprit in problem.culprits)
        for finding in (audible[name] for name in problem.findings if name in audible):
            is_for_us = is_own and not finding.harm.is_disruptive
            namespace = options.own_namespace if is_for_us else options.find_namespace(finding.victim)
            by_namespace[namespace].append(finding)
        for namespace, own in by_namespace.items():
            old = earlier.get((problem.id, namespace))
            watch = _Watch(old, [alert for alert in previous if alert.namespace == namespace], occurrences, options)
            triggers = list(watch.list_triggers(own, delays, failures))
            if not watch.is_firing:
                triggers = [each for each in triggers if not _is_duplicate(each, reported, options.threshold)]
            if triggers:
                reported.update((name, each.finding.victim) for each in triggers for name in each.finding.incidents)
                alert = _open_alert(problem, namespace, triggers, options)
                alert = replace(alert, is_repeat=any(map(watch.is_repeat, triggers)))
                alerts.append(_continue_alert(old, alert, silenced, now) if old else alert)
                earlier.pop((problem.id, namespace), None)
    present = {finding.id for finding in findings.all_causes}
    remembered = [alert for alert in earlier.values() if not present.isdisjoint(alert.linked)]
    return alerts + [alert if alert.has_ended(now) else replace(alert, ends_at=now) for alert in remembered]


def _is_duplicate(trigger: _Trigger, reported: Collection[tuple[str, str]], threshold: float) -> bool:
    """Return whether a trigger is only a slow replica for which another culprit of the same incident alerts.

    Each culprit has its own share of the impact, but all of them have the replica's whole latency. `reported` holds
    the incidents and victims of the more urgent problems that alert.
    """
    if trigger.incident is None or trigger.harm not in _DELAYS or trigger.impact >= threshold:
        return False
    return (trigger.incident.id, trigger.finding.victim) in reported


def _date_failures(loss: pa.Table) -> dict[Subject, datetime]:
    """Return when each finding last had failed requests that no incident has counted, such as those of a caller."""
    rows = loss.filter((pc.field("source") == SERVICES) & (pc.field("errors") > 0)).sort_by("last_seen")
    subjects, subject = index_subjects(rows)
    return {subjects[number]: at for number, at in zip(subject, rows["last_seen"].to_pylist(), strict=True)}


def _can_alert(finding: Finding) -> bool:
    is_silent = finding.state.is_proven or finding.has_consent or is_follower(finding)
    return CAUSES[finding.root_cause].alerts and not is_silent


@dataclass(frozen=True)
class _Watch:
    """Decides what starts or prolongs the alert of one problem and namespace.

    Attributes:
        old: That alert after the last update, if there has been one.
        of_namespace: All alerts of the namespace at that time.
        incidents: The incidents by ID.
        options: The circumstances.
    """

    old: Alert | None
    of_namespace: Sequence[Alert]
    incidents: Mapping[str, Incident]
    options: AlertOptions

    @property
    def is_firing(self) -> bool:
        return self.old is not None and not self.old.has_ended(self.options.now)

    @property
    def was_cut_short(self) -> bool:
        """Whether the old alert has ended although its harm alone would still keep it firing."""
        if self.old is None or self.old.last_harm is None or self.is_firing:
            return False
        return self.options.now < self.old.last_harm + IMPACT.alert_duration

    def list_triggers(
        self, findings: Sequence[Finding], delays: Mapping[FindingGroup, Delay], failures: Mapping[Subject, datetime]
    ) -> Iterator[_Trigger]:
        """Yield the triggers among some findings, of which the most urgent comes first."""
        by_group = defaultdict(list)
        for finding in findings:
            if self.is_firing or finding.may_alert:  # The mild incidents that a fix leaves start no alert.
                by_group[identify_group(finding)].append(finding)
                yield from self._list_disruptions(finding)
                if finding.subject in failures:
                    yield from self._check_failures(finding, failures[finding.subject])
        for group, own in by_group.items():
            if group in delays and (trigger := self._check_slowdown(own, delays[group])):
                yield trigger

    def is_repeat(self, trigger: _Trigger) -> bool:
        """Return whether a slowdown has returned soon after the old alert, or the firing alert was such a repeat."""
        if self.old is None or self.is_firing:
            return self.old is not None and self.old.is_repeat
        return trigger.harm in _DELAYS and self._returns_soon(trigger.last_harm)

    def _returns_soon(self, at: datetime) -> bool:
        last_harm = self.old.last_harm if self.old else None
        return last_harm is not None and at - last_harm <= IMPACT.repeat_duration

    def _find_covered_time(self, findings: Sequence[Finding]) -> datetime | None:
        """Return until when harm cannot start an alert, perhaps because it alerted as a part of another problem."""
        if self.is_firing:
            return None
        ids = {finding.id for finding in findings}
        alerts = [alert for alert in self.of_namespace if alert is self.old or not ids.isdisjoint(alert.linked)]
        return max((alert.last_harm for alert in alerts if alert.last_harm), default=None)

    def _list_disruptions(self, finding: Finding) -> Iterator[_Trigger]:
        covered = self._find_covered_time([finding])
        for incident in (self.incidents[name] for name in finding.incidents if name in self.incidents):
            ends_at = incident.last_seen + IMPACT.alert_duration
            if ends_at <= self.options.now or (covered and incident.last_seen <= covered):
                continue
            for victim in incident.victims:
                if victim.workload == finding.victim and victim.harm[0] not in _DELAYS:
                    yield _Trigger(finding, victim.harm[0], incident.last_seen, ends_at, incident)

    def _check_failures(self, finding: Finding, last_harm: datetime) -> Iterator[_Trigger]:
        covered = self._find_covered_time([finding])
        ends_at = last_harm + IMPACT.alert_duration
        if ends_at > self.options.now and not (covered and last_harm <= covered):
            _, incident = self._find_occurrence([finding], last_harm)
            yield _Trigger(finding, HarmKind.ERRORS, last_harm, ends_at, incident)

    def _check_slowdown(self, findings: Sequence[Finding], delay: Delay) -> _Trigger | None:
        options = self.options
        covered = self._find_covered_time(findings)
        if self.was_cut_short:
            felt = delay.find_last_harm(options.threshold, None, is_firing=True)
        else:
            felt = delay.find_last_harm(options.threshold, covered, is_firing=self.is_firing)
        if felt is None:
            return None
        last_harm, impact = felt
        if covered and last_harm <= covered:
            return None
        finding, incident = self._find_occurrence(findings, last_harm)
        known_until = options.now
        if options.trained and not incident:
            # A fit knows nothing about the time after its data. The windows do, except for a function.
            known_until = min(options.trained, options.now)
            if measured := _follow_delay(options.measurements, finding.victim, delay, options.trained):
                known_until = min(measured.until, options.now)
                if self.is_firing and options.trained - last_harm < IMPACT.alert_duration:
                    last_harm = max(last_harm, measured.last_slow or last_harm)
        is_lasting = self.is_firing and self.old is not None and self.old.is_repeat
        if known_until - last_harm >= (IMPACT.repeat_duration if is_lasting else IMPACT.alert_duration):
            return None
        is_lasting |= not self.is_firing and self._returns_soon(last_harm)
        ends_at = last_harm + (IMPACT.repeat_duration if is_lasting else IMPACT.alert_duration)
        harm = HarmKind.WAITING if delay.is_waiting else HarmKind.LATENCY
        return _Trigger(finding, harm, last_harm, ends_at if incident else None, incident, impact)

    def _find_occurrence(self, findings: Sequence[Finding], at: datetime) -> tuple[Finding, Incident | None]:
        """Return the finding that had an incident at a time, or else the most urgent one."""
        for finding in findings:
            # Inherited delay is dated by the window.
            rounding = _ROUNDING + timedelta(seconds=MARGIN_S * isinstance(finding, Dependency))
            for incident in (self.incidents[name] for name in finding.incidents if name in self.incidents):
                if incident.start < at <= incident.last_seen + rounding:
                    return finding, incident
        return findings[0], None


class _Continuation(NamedTuple):
    """The time `until` which a victim was measured, and the end of the last minute in which it was still slow."""

    until: datetime
    last_slow: datetime | None


def _follow_delay(cluster: Measurements | None, victim: str, delay: Delay, since: datetime) -> _Continuation | None:
    """Look for at least half of a victim's latest delay from a time on. Return None if no windows measure it."""
    if cluster is None or victim not in cluster.workloads:
        return None
    traffic = cluster.read_traffic(victim)
    total, weight = (traffic.wait_s, traffic.pod_s) if delay.is_waiting else (traffic.latency_s, traffic.requests)
    minutes = delay.minutes - traffic.clock.first
    is_latest = (minutes > minutes[-1] - MINUTES_PER_HOUR) & (minutes >= 0) & (minutes < len(total))
    is_latest &= delay.lost_s >= delay.lost_s[is_latest].sum() / max(is_latest.sum(), 1)
    if not weight[minutes[is_latest]].any():
        return None
    halfway = (total[minutes[is_latest]].sum() - delay.lost_s[is_latest].sum() / 2) / weight[minutes[is_latest]].sum()
    [spell] = IMPACT.alerting_replica
    excess = np.convolve(total - halfway * weight, np.ones(spell.minutes))[: len(total)]
    ends_s = 60 * (traffic.clock.first + np.arange(len(total)) + 1)
    slow = ends_s[(excess > 0) & (total > halfway * weight) & (ends_s > since.timestamp())]
    until = datetime.fromtimestamp(ends_s[weight > 0][-1], UTC)
    return _Continuation(until, datetime.fromtimestamp(slow[-1], UTC) if len(slow) else None)


def _open_alert(problem: Problem, namespace: str, triggers: Sequence[_Trigger], options: AlertOptions) -> Alert:
    """Return the alert that the triggers would start if there were none yet."""
    worst = max(triggers, key=_rank_trigger)
    ends = [trigger.ends_at for trigger in triggers if trigger.ends_at]
    cause, named_cause = _describe_cause(problem, worst.finding)
    summary = _describe_harm(worst, options.threshold)
    if options.find_namespace(worst.finding.victim) != namespace:
        summary = f"a workload of another namespace {_HARM_VERBS[worst.harm]}"
        cause = named_cause = "The cause is the advisor itself."
    is_consequence = all(trigger.finding.is_consequence for trigger in triggers)
    return Alert(
        problem=problem.id,
        namespace=namespace,
        name=AlertName.INCIDENT if any(trigger.incident for trigger in triggers) else AlertName.NOISY_NEIGHBOUR,
        aggressor="" if is_consequence else next(iter(problem.culprits), ""),
        kind=problem.kind,
        severity=worst.severity,
        starts_at=options.now,
        ends_at=max(ends) if len(ends) == len(triggers) else None,
        last_harm=max(trigger.last_harm for trigger in triggers),
        summary=summary,
        cause=cause,
        named_cause=named_cause,
        finding=worst.finding.id,
        rated_by=worst.finding.id,
        linked=[worst.finding.id],
    )


def _continue_alert(old: Alert, new: Alert, accepted: set[str], now: datetime) -> Alert:
    """Keep what must not change from one update to the next."""
    last_harm = max(filter(None, (old.last_harm, new.last_harm)))
    new = replace(new, linked=sorted({*old.linked, *new.linked}), last_harm=last_harm)
    if old.has_ended(now):
        return new
    new = replace(new, starts_at=min(old.starts_at, new.starts_at), name=old.name, aggressor=old.aggressor)
    if old.severity.level > new.severity.level and old.rated_by not in accepted:
        return replace(new, severity=old.severity, rated_by=old.rated_by)
    return new


def _rank_trigger(trigger: _Trigger) -> tuple[float, ...]:
    return trigger.severity.level, -rank_harm(trigger.harm), trigger.impact, trigger.last_harm.timestamp()


def _describe_harm(trigger: _Trigger, threshold: float) -> str:
    incident = trigger.incident
    victim = omit_kind(trigger.finding.victim)
    if trigger.harm is HarmKind.ERRORS and (incident is None or isinstance(trigger.finding, Dependency)):
        return f"requests to {victim} failed"
    if incident and isinstance(trigger.finding, Dependency) and trigger.harm in _DELAYS:
        return f"{victim} was slowed down while it waited for a workload that it calls"
    if incident is None:
        if trigger.impact < threshold / 2:
            return f"a replica of {victim} took several times as long as usual"
        subject = "pods" if trigger.harm is HarmKind.WAITING else "requests"
        # The text is a label of a series, so it should not change with each estimate.
        rounded = format_share(float(f"{trigger.impact:.2g}"))
        return f"the {subject} of {victim} took {rounded} longer than usual over an hour"
    text = f"{victim} {_HARM_VERBS[trigger.harm]} on {incident.node}"
    return f"{text}, which {SHORTAGE_WORDING[incident.resource].shortage}" if incident.resource else text


def _describe_cause(problem: Problem, finding: Finding) -> tuple[str, str]:
    """Return `Alert.cause` and `Alert.named_cause`."""
    if finding.is_consequence:
        return ("The cause is unknown. It may be a consequence of a shortage at the same time.",) * 2
    if isinstance(finding, Dependency):
        cause = omit_kind(finding.culprit) or CAUSES[finding.root_cause].name
        origin = omit_kind(finding.path[-1])
        return "The cause is behind a workload that it calls.", f"The cause is {cause}, at {origin}."
    if isinstance(finding, NoisyNeighbour) and finding.within_pod:
        return (f"The cause is {name_own_cause(finding)}.",) * 2
    if problem.culprits == [finding.victim]:
        return ("Its own replicas compete with each other.",) * 2
    if problem.culprits:
        return "The cause is a noisy neighbour.", f"The cause is {omit_kind(problem.culprits[0])}."
    text = f"The cause is {finding.origin or CAUSES[problem.cause].name}."
    if problem.cause is Cause.UNKNOWN:
        text = "The cause is unknown."
    suspects = [omit_kind(name) for name in list_suspects(finding)]
    return text, f"{text} Suspect: {join_names(suspects, 2)}." if suspects else text
