"""Decide what alerts. Prometheus only delivers the `Alert` records that this module returns.

There is one alert for each problem and harmed namespace. It fires at once for an incident, or after a delay for a
lasting slowdown, and goes on while either holds. Alertmanager notifies again whenever a label changes, so a firing
alert keeps its name, and its severity only rises. After it has ended, only newer harm starts it again.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from typing import Final, NamedTuple

from msgspec.structs import replace

from featurestore.findings.acceptance import identify_acceptance, list_accepted
from featurestore.findings.harm import SEVERE_SLOWDOWN
from featurestore.findings.problems.grouping import list_suspects
from featurestore.records.causes import CAUSES, Cause
from featurestore.records.finding_parts import Severity
from featurestore.records.findings import Finding, Findings, NoisyNeighbour
from featurestore.records.incidents import HarmKind, Incident, rank_harm
from featurestore.records.problems import Alert, AlertName, Problem
from featurestore.records.shortage_wording import SHORTAGE_WORDING
from pipeline.formats import format_share, join_names
from pipeline.objects.workloads import is_batch
from pipeline.workload_names import WorkloadName

#: An incident alerts until this long after its harm.
INCIDENT_DURATION: Final = timedelta(minutes=30)
#: A slowdown alerts after it has exceeded the threshold for this long.
SLOWDOWN_DELAY: Final = timedelta(minutes=30)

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
        threshold: The slowdown above which a noisy neighbour alerts. A firing alert lasts down to half of it.
        function_namespaces: The Kubernetes namespace of each function.
    """

    now: datetime
    threshold: float = SEVERE_SLOWDOWN
    function_namespaces: Mapping[str, str] = field(default_factory=dict)

    def find_namespace(self, workload: str) -> str:
        """Return the namespace that is notified of harm to a workload."""
        return self.function_namespaces.get(workload) or WorkloadName.parse(workload).namespace


class _Trigger(NamedTuple):
    """A reason to alert: a victim's part in a recent `incident` or, without one, its lasting `slowdown`."""

    finding: Finding
    victim: str
    harm: HarmKind
    severity: Severity
    incident: Incident | None = None
    slowdown: float = 0.0


def update_alerts(
    findings: Findings, incidents: Iterable[Incident], previous: Sequence[Alert], options: AlertOptions
) -> list[Alert]:
    """Return the alerts of `Findings.problems`, given those of the last update."""
    now = options.now
    recent = {
        each.id: each for each in incidents if now < each.last_seen + INCIDENT_DURATION and not each.is_provisional
    }
    accepted = list_accepted(findings)
    by_id = {finding.id: finding for finding in findings.all_causes}
    earlier = {(alert.problem, alert.namespace): alert for alert in previous}
    alerts = []
    for problem in findings.problems:
        triggers = defaultdict(list)
        silenced = defaultdict[str, set[str]](set)
        for finding in (by_id[name] for name in problem.findings):
            silent = {victim for victim in finding.victims if identify_acceptance(finding, victim) in accepted}
            for victim in silent:
                silenced[options.find_namespace(victim)].add(finding.id)
            for trigger in _list_triggers(finding, recent):
                if trigger.victim not in silent:
                    triggers[options.find_namespace(trigger.victim)].append(trigger)
        for namespace, of_namespace in triggers.items():
            old = earlier.get((problem.id, namespace))
            valid = [trigger for trigger in of_namespace if _counts(trigger, old, options)]
            if not (old and old.is_firing(now)):
                valid = [trigger for trigger in valid if not _has_alerted(trigger, namespace, previous)]
            if valid:
                alert = _open_alert(problem, namespace, valid, now)
                alerts.append(_continue_alert(old, alert, silenced[namespace], now) if old else alert)
                earlier.pop((problem.id, namespace), None)
    remembered = [alert for alert in earlier.values() if not by_id.keys().isdisjoint(alert.linked)]
    return alerts + [alert if alert.has_ended(now) else replace(alert, ends_at=now) for alert in remembered]


def _list_triggers(finding: Finding, recent: Mapping[str, Incident]) -> Iterator[_Trigger]:
    if not CAUSES[finding.cause].alerts or finding.state.is_proven or finding.has_consent:
        return
    for incident in (recent[name] for name in finding.incidents if name in recent):
        for victim in incident.victims:
            if victim.workload in finding.victims:
                harm = victim.harm[0]
                yield _Trigger(finding, victim.workload, harm, _rate_incident(finding, harm), incident)
    if not isinstance(finding, NoisyNeighbour) or finding.slowdown is None or not finding.may_alert:
        return
    slowdown = finding.slowdown
    is_waiting = finding.is_from_pressure
    if finding.harm.slowdown is not None:
        slowdown = finding.harm.slowdown
        is_waiting = finding.harm.latency_s is None
    if not (is_waiting and is_batch(finding.victim)):  # Batch work is expected to wait.
        harm = HarmKind.WAITING if is_waiting else HarmKind.LATENCY
        yield _Trigger(finding, finding.victim, harm, finding.severity, slowdown=slowdown)


def _rate_incident(finding: Finding, harm: HarmKind) -> Severity:
    # The finding of a node has all its victims, so another namespace's kill may have made it critical.
    is_shared_delay = len(finding.victims) > 1 and harm in (HarmKind.LATENCY, HarmKind.WAITING)
    # Nobody could act at once on harm without a known cause.
    if finding.severity is Severity.CRITICAL and (is_shared_delay or finding.cause is Cause.UNKNOWN):
        return Severity.WARNING
    return finding.severity


def _counts(trigger: _Trigger, old: Alert | None, options: AlertOptions) -> bool:
    """Return whether a trigger is large enough, and newer than an alert that has ended."""
    if old and old.is_firing(options.now):
        return trigger.incident is not None or trigger.slowdown > options.threshold / 2
    if trigger.incident:
        is_new = old is None or old.last_harm is None or trigger.incident.last_seen > old.last_harm
        return is_new and trigger.finding.may_alert  # The mild incidents that a fix leaves start no alert.
    last_seen = trigger.finding.last_seen
    was_covered = old and old.ends_at and old.starts_at < old.ends_at and last_seen and last_seen <= old.ends_at
    return trigger.slowdown > options.threshold and not was_covered


def _has_alerted(trigger: _Trigger, namespace: str, previous: Sequence[Alert]) -> bool:
    """Return whether an incident has already alerted, perhaps while its finding belonged to another problem."""
    ends = (each.last_harm for each in previous if each.namespace == namespace and trigger.finding.id in each.linked)
    return trigger.incident is not None and any(trigger.incident.last_seen <= until for until in ends if until)


def _open_alert(problem: Problem, namespace: str, triggers: Sequence[_Trigger], now: datetime) -> Alert:
    """Return the alert that the triggers would start if there were none yet."""
    worst = max(triggers, key=_rank_trigger)
    last_harm = max((each.incident.last_seen for each in triggers if each.incident), default=None)
    is_lasting = any(each.incident is None for each in triggers)
    cause, named_cause = _describe_cause(problem, worst.finding)
    return Alert(
        problem=problem.id,
        namespace=namespace,
        name=AlertName.INCIDENT if last_harm else AlertName.NOISY_NEIGHBOUR,
        aggressor=next(iter(problem.culprits), ""),
        kind=problem.kind,
        severity=worst.severity,
        starts_at=now if last_harm else now + SLOWDOWN_DELAY,
        ends_at=last_harm + INCIDENT_DURATION if last_harm and not is_lasting else None,
        last_harm=last_harm,
        summary=_describe_harm(worst),
        cause=cause,
        named_cause=named_cause,
        finding=worst.finding.id,
        rated_by=worst.finding.id,
        linked=[worst.finding.id],
    )


def _continue_alert(old: Alert, new: Alert, accepted: set[str], now: datetime) -> Alert:
    """Keep what must not change from one update to the next."""
    new = replace(new, linked=sorted({*old.linked, *new.linked}), last_harm=new.last_harm or old.last_harm)
    if old.has_ended(now):
        return new
    new = replace(new, starts_at=min(old.starts_at, new.starts_at))
    if not old.is_firing(now):
        return new
    new = replace(new, name=old.name, aggressor=old.aggressor)
    if old.severity.level > new.severity.level and old.rated_by not in accepted:
        return replace(new, severity=old.severity, rated_by=old.rated_by)
    return new


def _rank_trigger(trigger: _Trigger) -> tuple[float, ...]:
    seen_at = trigger.incident.last_seen.timestamp() if trigger.incident else 0.0
    return trigger.severity.level, -rank_harm(trigger.harm), trigger.slowdown, seen_at


def _describe_harm(trigger: _Trigger) -> str:
    incident = trigger.incident
    if incident is None:
        subject = "pods" if trigger.harm is HarmKind.WAITING else "requests"
        # The text is a label of a series, so it should not change with each estimate.
        rounded = format_share(float(f"{trigger.slowdown:.2g}"))
        return f"the {subject} of {trigger.victim} take {rounded} longer next to a busy neighbour"
    text = f"{trigger.victim} {_HARM_VERBS[trigger.harm]} on {incident.node}"
    return f"{text}, which {SHORTAGE_WORDING[incident.resource].shortage}" if incident.resource else text


def _describe_cause(problem: Problem, finding: Finding) -> tuple[str, str]:
    """Return `Alert.cause` and `Alert.named_cause`."""
    opening = "This may be a consequence of a shortage caused by" if finding.is_consequence else "The cause is"
    if problem.culprits == finding.victims:
        return ("Its own replicas compete with each other.",) * 2
    if problem.culprits:
        return f"{opening} a noisy neighbour.", f"{opening} {problem.culprits[0]}."
    text = f"{opening} {finding.origin or CAUSES[problem.cause].name}."
    if problem.cause is Cause.UNKNOWN:
        text = "The cause is unknown."
    suspects = list_suspects(finding)
    return text, f"{text} Suspect: {join_names(suspects, 2)}." if suspects else text
