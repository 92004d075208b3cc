"""Judge each problem by what its victims felt. `featurestore.records.impact` has the terms and the thresholds.

Findings are grouped first: all delay of one problem to one victim is one `Delay`. Its `Rating` then applies
to each of those findings.
"""

import dataclasses
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from datetime import datetime
from typing import Final, NamedTuple

import numpy as np
import pyarrow as pa
from msgspec.structs import replace

from diagnosis.harm.delay import Delay, Delays, FindingGroup, Slowdown, group_findings, measure_delays
from featurestore.records.causes import CAUSES, Cause
from featurestore.records.finding_parts import Severity, WorstTimes
from featurestore.records.findings import CpuLimit, Finding, NoisyNeighbour
from featurestore.records.impact import IMPACT
from featurestore.records.proofs import FixVerdict, Proof
from featurestore.records.verdicts import PRESSURES
from pipeline.formats import format_duration, format_share
from pipeline.objects.workloads import is_batch
from pipeline.workload_names import WorkloadName

#: A slowdown of a smaller share of the requests, such as that of one replica among two, says so.
_MOST_REQUESTS: Final = 2 / 3


class Rating(NamedTuple):
    """The harm that a finding's group has done to its victim.

    Attributes:
        impact: The delay in the worst hour, if it was measured.
        level: The severity of the harm, or None for background.
        worst_times: The impact as a latency and a duration.
        own: The same for the finding alone.
    """

    impact: float | None = None
    level: Severity | None = None
    worst_times: WorstTimes | None = None
    own: Slowdown | None = None


def rate_harm(
    findings: Sequence[Finding], loss: pa.Table, proofs: Mapping[str, Proof | None], whole: pa.Table | None = None
) -> dict[str, Rating]:
    """Return the ratings by ID, given the findings' harm, the rows from which it is summed, and their proofs.

    An impact is a share of a whole hour, so rows that are cut to some minutes need those of the `whole` hours too.
    """
    members = group_findings(findings)
    delays = Delays(findings, loss, whole)
    ratings: dict[str, Rating] = {}
    background = defaultdict[str, dict[FindingGroup, Delay]](dict)
    for group, own in members.items():
        level = _rate_without_delay(own)
        delay = delays.measure(own)
        if delay is None:
            ratings |= {finding.id: Rating(level=level) for finding in own}
            continue
        level = _pick_worst([level, rate_delay(own, delay)])
        if level is None and not (delay.is_waiting or delay.is_uncertain):
            background[group.victim][group] = delay
        slowdown = delay.measure_slowdown(_date_fix(own, proofs))
        times = WorstTimes(
            seconds=slowdown.seconds,
            latency_s=_read_task_latency(own) or slowdown.latency_s,
            remark=_remark(own, delay, slowdown, level),
        )
        rating = Rating(float(delay.measure_impacts().max()), level, times, slowdown)
        for finding in own:
            part = delays.measure([finding]) if len(own) > 1 else delay
            of_part = part.measure_slowdown(_date_fix([finding], proofs)) if part else None
            is_comparable = part is not None and part.is_waiting == delay.is_waiting
            share = min(float(part.lost_s.sum() / delay.lost_s.sum()), 1.0) if part and is_comparable else 0.0
            ratings[finding.id] = rating._replace(own=of_part, worst_times=replace(times, share=round(share, 3)))
    for of_victim in background.values():
        for finding in (each for group in _list_parts_of_large_harm(of_victim) for each in members[group]):
            ratings[finding.id] = ratings[finding.id]._replace(level=Severity.INFO)
    return ratings


def _read_task_latency(findings: Sequence[Finding]) -> tuple[float, float] | None:
    """Return the latencies of a task that another one delays in its pod. The loss has only the mean of all tasks."""
    finding, *others = findings
    if others or not isinstance(finding, NoisyNeighbour) or finding.within_pod is None:
        return None
    return finding.within_pod.latency_s


def _date_fix(findings: Sequence[Finding], proofs: Mapping[str, Proof | None]) -> datetime | None:
    """Return when the last of some findings was fixed, or None unless all of them are."""
    own = (proofs.get(finding.id) for finding in findings)
    fixes = [proof.change.at for proof in own if proof and proof.verdict is FixVerdict.FIXED]
    return max(fixes) if len(fixes) == len(findings) else None


def _list_parts_of_large_harm(delays: Mapping[FindingGroup, Delay]) -> list[FindingGroup]:
    """Return the main parts of a victim's background if it adds up to `ImpactThresholds.large_harm`."""
    parts = list(delays.values())
    minutes, position = np.unique(np.concatenate([each.minutes for each in parts]), return_inverse=True)
    lost_s = np.bincount(position, np.concatenate([each.lost_s for each in parts])).astype(np.float64)
    total = dataclasses.replace(parts[0], minutes=minutes, lost_s=lost_s)
    if not total.usual.has_enough_requests:
        return []
    slow = minutes[total.flag_spells(total.service_factor, IMPACT.large_harm)]
    amounts = {group: delay.lost_s[np.isin(delay.minutes, slow)].sum() for group, delay in delays.items()}
    return [group for group, amount in amounts.items() if amount > max(amounts.values()) / 2]


def rate_delay(findings: Sequence[Finding], delay: Delay) -> Severity | None:
    """Return the severity of the delay of one group of findings, or None for background."""
    impact = float(delay.measure_impacts().max())
    is_internal = all(CAUSES[finding.root_cause].is_internal for finding in findings)
    has_spell = delay.flag_spells(delay.service_factor, IMPACT.own_cause_spells).any()
    if delay.is_uncertain or (is_internal and impact < IMPACT.own_cause and not has_spell):
        return None
    has_slow_replica = delay.flag_spells(delay.replica_factor, IMPACT.slow_replica).any()
    rules = {
        Severity.CRITICAL: impact >= IMPACT.critical and delay.usual.has_enough_requests,
        Severity.WARNING: impact >= IMPACT.warning or has_slow_replica,
        Severity.INFO: impact >= IMPACT.info,
    }
    severity = next((severity for severity, applies in rules.items() if applies), None)
    return Severity.INFO if severity and _explain_information(findings, delay, impact) else severity


def _explain_information(findings: Sequence[Finding], delay: Delay, impact: float) -> str:
    """Return a clause on why a delay is at most ``info`` whatever its impact, or ""."""
    per_request_s = max(delay.per_request_s, impact * delay.usual.per_request_s)
    is_even_load = all(finding.root_cause is Cause.OWN_LOAD and not finding.origin for finding in findings)
    reasons = {
        f"the average request lost less than {format_duration(IMPACT.min_delay_s)}": (
            not delay.is_waiting and per_request_s < IMPACT.min_delay_s
        ),
        "such background work may wait": delay.is_waiting and _is_expected_to_wait(findings[0].victim),
        "its latency did not rise": delay.is_unfelt,
        f"it waited for less than {format_share(IMPACT.min_wait_share)} of the time": (
            delay.is_waiting and delay.wait_share < IMPACT.min_wait_share
        ),
        "some rise with the load is normal": is_even_load and impact < IMPACT.critical,
    }
    return next((reason for reason, applies in reasons.items() if applies), "")


def _remark(findings: Sequence[Finding], delay: Delay, slowdown: Slowdown, level: Severity | None) -> str:
    """Return `WorstTimes.remark` for the delay of one group of findings."""
    impact = float(delay.measure_impacts().max())
    reason = _explain_information(findings, delay, impact) if level is Severity.INFO else ""
    if findings[0].has_consent:
        reason = "it has agreed to share its nodes"
    has_few_requests = not (delay.is_waiting or delay.usual.has_enough_requests)
    is_partial = slowdown.latency_s and slowdown.seconds and slowdown.share_then < _MOST_REQUESTS
    remarks = {
        f"only info, because {reason}": reason and impact >= IMPACT.warning,
        "not critical, because it had few requests": impact >= IMPACT.critical and has_few_requests,
        f"{format_share(slowdown.share_then)} of its requests in that time": is_partial,
    }
    return next((remark for remark, applies in remarks.items() if applies), "")


def _rate_without_delay(findings: Sequence[Finding]) -> Severity | None:
    """Rate the harm that is no measured delay: lost pods and requests, slow requests, and mere estimates."""
    if any(finding.harm.is_disruptive for finding in findings):
        return Severity.CRITICAL
    if any(map(has_slow_tail, findings)):
        return Severity.WARNING
    return _pick_worst(map(_rate_estimate, filter(is_only_estimated, findings)))


def is_only_estimated(finding: Finding) -> bool:
    """Return whether a model shows a large slowdown whose loss cannot be measured, as next to a steady neighbour."""
    if not isinstance(finding, NoisyNeighbour | CpuLimit):
        return False
    is_measured = finding.harm.request_s is not None or finding.harm.wait_s is not None
    return not is_measured and not finding.incidents and (finding.slowdown or 0.0) >= IMPACT.estimate


def _rate_estimate(finding: Finding) -> Severity:
    is_waiting = isinstance(finding, NoisyNeighbour) and finding.signal in PRESSURES
    return Severity.INFO if is_waiting and _is_expected_to_wait(finding.victim) else Severity.WARNING


def has_slow_tail(finding: Finding) -> bool:
    """Return whether a culprit did harm, and raised the share of slow requests enough for a warning."""
    if not isinstance(finding, NoisyNeighbour) or not finding.slow_request_shares or not finding.harm.has_loss:
        return False
    usual, exposed = finding.slow_request_shares
    return exposed >= max(IMPACT.tail_factor * usual, usual + IMPACT.tail_rise)


def _is_expected_to_wait(workload: str) -> bool:
    return is_batch(workload) or WorkloadName.parse(workload).kind == "daemonset"


def _pick_worst(levels: Iterable[Severity | None]) -> Severity | None:
    return max(filter(None, levels), key=lambda severity: severity.level, default=None)


def list_felt(findings: Sequence[Finding], loss: pa.Table) -> set[str]:
    """Return the IDs of the findings that were above background at any time in rows of `HOURLY_LOSS`."""
    members = group_findings(findings)
    felt = [members[group] for group, delay in measure_delays(findings, loss) if rate_delay(members[group], delay)]
    return {finding.id for own in felt for finding in own}
