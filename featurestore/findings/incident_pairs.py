"""Express the incidents with a culprit as pairs, so that the plan and ``--baseline`` can use them."""

from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence
from datetime import datetime, timedelta
from itertools import pairwise
from typing import Final

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from msgspec.structs import replace

from featurestore.records.finding_parts import BaselineCheck, Contention, ContentionKind, FindingOutcome, FixVerdict
from featurestore.records.findings import Findings, IncidentPair, NoisyNeighbour
from featurestore.records.incidents import Incident, SharedResource, classify_resource, rank_harm
from featurestore.records.verdicts import Reason
from pipeline.formats import format_duration, format_share
from pipeline.workload_names import WorkloadName

#: A culprit leaves the plan after this long without an incident, or after twice its longest earlier pause.
PLANNED_PERIOD: Final = timedelta(days=3)
#: A culprit has repeated its load if it reached this share of its usage in the incident.
_REPEATED_SHARE: Final = 0.8
_USAGE_COLUMNS: Final = {"memory": "memory_bytes", "cpu": "cpu_cores", "disk": "disk_bytes_per_s"}


def list_incident_pairs(incidents: Sequence[Incident], days: float = 1.0) -> list[IncidentPair]:
    """Return one pair for each victim and culprit, from their worst incident. The incidents span `days`."""
    by_pair = defaultdict(list)
    for incident in incidents:
        for culprit in incident.culprits:
            for victim in incident.victims:
                by_pair[victim.workload, culprit.workload].append((incident, culprit, victim))
    pairs = []
    for (name, aggressor), cases in by_pair.items():
        incident, culprit, victim = min(reversed(cases), key=lambda case: rank_harm(case[2].harm[0]))
        injuries = [injury for _, _, injury in cases]
        usual_s, slow_s = victim.latency_s or (0.0, 0.0)
        pair = IncidentPair(
            rank=0,
            victim=name,
            aggressor=aggressor,
            slowdown=slow_s / usual_s - 1 if usual_s else 0.0,
            latency_cost_s_per_day=sum(max(injury.request_s, injury.wait_s) for injury in injuries) / days,
            resource=str(incident.resource),
            reason=Reason.INCIDENT,
            culprit=culprit,
            injury=victim,
            node=incident.node,
            times=sorted(each.last_seen for each, _, _ in cases),
            disruptions=sum(
                len(injury.disruptions) + bool(injury.failed_requests or injury.failed_probes) for injury in injuries
            ),
        )
        pairs.append(replace(pair, contention=_diagnose(pair)))
    return sorted(pairs, key=lambda pair: rank_harm(pair.injury.harm[0]))


def _diagnose(pair: IncidentPair) -> Contention:
    evidence = f"{pair.node} ran short of {SharedResource(pair.resource).label} as {pair.aggressor} used more"
    if pair.injury.wait_share:
        before, during = map(format_share, pair.injury.wait_share)
        evidence += f", and {pair.victim} waited for it {during} of the time instead of {before}"
    if pair.resource != SharedResource.CPU:
        return Contention(kind=ContentionKind.OTHER, wait_share=0.0, evidence=evidence, nodes=[pair.node])
    requests = None
    if pair.injury.request is not None and pair.culprit.request is not None:
        requests = (pair.injury.request, pair.culprit.request / pair.culprit.pods)
    kind = ContentionKind.CPU_WAIT
    return Contention(kind=kind, wait_share=1.0, evidence=evidence, nodes=[pair.node], requests_cores=requests)


def list_planned_pairs(findings: Findings, finished: Collection[str]) -> list[NoisyNeighbour]:
    """Return the pairs for the planner: with the recent culprits, and without the `finished` Jobs."""
    pairs = {pair.subject: pair for pair in findings.findings}
    for pair in list_incident_pairs(findings.incidents, findings.days):
        pause = max((later - earlier for earlier, later in pairwise(pair.times)), default=timedelta(0))
        if findings.until and findings.until - pair.times[-1] > max(PLANNED_PERIOD, 2 * pause):
            continue
        known = pairs.get(pair.subject)
        if known is None or classify_resource(pair.resource):
            pairs[pair.subject] = replace(pair, rank=known.rank if known else 0)
    return [pair for pair in pairs.values() if pair.aggressor not in finished]


def list_finished_jobs(findings: Findings, windows: pa.Table) -> list[str]:
    """Return the accused Jobs that had a single run in the windows, which has ended. A CronJob is never one."""
    accused = {culprit.workload for incident in findings.incidents for culprit in incident.culprits}
    accused.update(pair.aggressor for pair in findings.findings)
    finished = []
    for name in sorted(name for name in accused if WorkloadName.parse(name).kind == "job"):
        rows = windows.select(["workload", "pod", "time", "seconds"]).filter(pc.field("workload") == name).to_pandas()
        if rows.empty:
            continue
        lives = rows.groupby("pod", observed=True)["time"].agg(["min", "max"])
        gap = timedelta(seconds=2 * rows["seconds"].max())
        has_pause = rows["time"].sort_values().diff().max() > gap
        is_one_run = lives["min"].max() <= lives["max"].min() and not has_pause
        if is_one_run and lives["max"].max() + gap < pc.max(windows["time"]).as_py():
            finished.append(name)
    return finished


def measure_peaks(windows: pa.Table, column: str) -> dict[str, float]:
    """Return the highest value of a column for each workload that has one."""
    rows = windows.select(["workload", column]).drop_null().unify_dictionaries()
    peaks = rows.group_by("workload").aggregate([(column, "max")]).to_pydict()
    return dict(zip(peaks["workload"], peaks[f"{column}_max"], strict=True))


def compare_incidents(check: BaselineCheck, before: Findings, after: Findings, windows: pa.Table) -> BaselineCheck:
    """Add the verdicts on the culprits of an earlier scan's incidents, and the victims and culprits that are new."""
    earlier = list_incident_pairs(before.incidents)
    later = list_incident_pairs([incident for incident in after.incidents if incident.last_seen > check.since])
    has_verdict = {pair.subject for pair in before.findings}
    old = has_verdict | {pair.subject for pair in earlier}
    unjudged = [pair for pair in earlier if pair.subject not in has_verdict]
    new = [pair for pair in after.findings if pair.rank in check.new_findings and pair.subject not in old]
    listed = old | {pair.subject for pair in new}
    return replace(
        check,
        outcomes=[*_judge_pairs(unjudged, after, windows, check.since), *check.outcomes],
        new_findings=[pair.rank for pair in new],
        new_incidents=[(pair.victim, pair.aggressor) for pair in later if pair.subject not in listed],
    )


def _judge_pairs(
    pairs: Sequence[IncidentPair], after: Findings, windows: pa.Table, since: datetime
) -> Iterator[FindingOutcome]:
    """A calm time proves nothing unless the culprit repeated its load while the victim was measured."""
    windows = windows.filter(pc.greater_equal(windows["time"], since))
    running = set(windows["workload"].unique().to_pylist())
    # An incident that was going on during the earlier scan, and has ended, is no repeat.
    later = [each for each in after.incidents if each.start > since or each.end is None]
    for pair in pairs:
        incidents = [each for each in later if each.resource == pair.resource]
        suffered = [each for each in incidents if any(victim.workload == pair.victim for victim in each.victims)]
        repeats = [each for each in suffered if any(culprit.workload == pair.aggressor for culprit in each.culprits)]
        column = _USAGE_COLUMNS.get(pair.resource)
        peak = measure_peaks(windows, column).get(pair.aggressor, 0.0) if column else 0.0
        was_loaded = peak * pair.culprit.pods >= _REPEATED_SHARE * (pair.culprit.after or np.inf)
        if repeats:
            verdict = FixVerdict.STILL_THERE
            reason = f"It happened again, last on {repeats[-1].node}."
        elif suffered:
            verdict = FixVerdict.TOO_EARLY
            reason = "The victim suffered from the same resource again, with another or an unknown cause."
        elif was_loaded and pair.victim in running:
            verdict = FixVerdict.FIXED
            reason = "The culprit used as much again, and there was no incident."
        else:
            verdict = FixVerdict.TOO_EARLY
            elapsed = format_duration(((after.until or since) - since).total_seconds())
            reason = f"There was no incident in {elapsed}, but the same load was not seen either."
        yield FindingOutcome(**pair.subject._asdict(), verdict=verdict, reason=reason)
