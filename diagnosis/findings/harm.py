"""Sum the hourly loss of any period: the harm of each finding, its rank, and the accounts of lost time."""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, Final

import msgspec
import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.compute as pc
from msgspec.structs import replace

from diagnosis.findings.joining import join_ratings
from diagnosis.findings.rises import add_rises, date_rises
from diagnosis.harm.course import Span, join_spans
from diagnosis.harm.impact import rate_harm
from diagnosis.harm.loss_rows import NAMES, cut_loss, index_subjects, select_causes, select_loss
from diagnosis.place.dependencies import add_callers_cost
from featurestore.arrow_conversion import to_frame, to_records
from featurestore.records.causes import CAUSES, Cause
from featurestore.records.finding_parts import Account, Harm, LostTime
from featurestore.records.findings import Finding, Findings, NoisyNeighbour, Subject
from featurestore.records.hourly_loss import AFFECTED, EVENTS, HOUR, HOURLY_LOSS, RISES, SERVICES, SUBJECT, Remainder
from featurestore.records.incidents import SharedResource
from pipeline.records import Period

_LOSSES: Final = ["request_s", "wait_s", *EVENTS]
_MEASURES: Final = [
    "hour",
    "last_seen",
    "slowdown",
    "slowdown_weight",
    "requests",
    "latency_s",
    "pod_s",
    *_LOSSES,
    *AFFECTED,
]
_CROWDING: Final = (Cause.CROWDING, Cause.OVERCOMMITTED_NODE)
_IS_NEIGHBOUR: Final = pc.field("cause") == Cause.NEIGHBOUR.value
_IS_TRAFFIC: Final = pc.field("cause") == Remainder.TRAFFIC.value
_TOTALS: Final = ["requests", "latency_s", "pod_s"]


def summarize_harm(loss: pa.Table) -> dict[Subject, Harm]:
    """Sum rows of `HOURLY_LOSS` for each finding, also if it lost nothing. `rate_harm` adds the latencies."""
    traffic = to_frame(loss.select(["cause", "victim", *_TOTALS]).filter(_IS_TRAFFIC))
    loss = select_causes(loss.select(["source", *NAMES, *_MEASURES]), list(Cause))
    if not loss.num_rows:
        return {}
    subjects, positions = index_subjects(loss)
    subject = pd.Series(positions)
    rows = to_frame(loss.select(_MEASURES))
    # The hours before a relapse or after a fix must not dilute the harm.
    harmful_hours = rows["hour"].where(rows["last_seen"].notna()).groupby(subject)
    is_within = rows["hour"].between(harmful_hours.transform("min"), harmful_hours.transform("max"))
    rows["weighted_slowdown"] = rows["slowdown"] * rows["slowdown_weight"]
    affected = (
        rows[[*AFFECTED, "weighted_slowdown", "slowdown_weight"]].where(is_within, axis=0).groupby(subject).sum()
    )
    affected = affected.where(affected > 0)
    totals = _sum_totals(rows, subject)
    of_victims = traffic.groupby("victim")[_TOTALS].sum().reindex([each.victim for each in subjects])
    of_victims = of_victims.reset_index(drop=True)
    # Incidents and traffic are counted at each collection, but the totals in a model's rows only at each training.
    current_subjects = subject[pc.is_in(loss["source"], pa.array(["incidents", SERVICES, RISES])).to_numpy()]
    is_stale = totals.lt(of_victims.loc[current_subjects.unique()])
    totals = totals.where((totals > 0) & ~is_stale, of_victims)
    totals = totals.where(totals > 0)

    harms = rows.groupby(subject)[_LOSSES].sum(min_count=1)
    harms["last_seen"] = rows.groupby(subject)["last_seen"].max()
    harms["latency_share"] = harms["request_s"] / totals["latency_s"]
    pod_s = affected["affected_pod_s"].where(harms["wait_s"] > 0)
    harms["usual_wait"] = affected["usual_wait_s"].fillna(0.0) / pod_s
    harms["wait"] = affected["affected_wait_s"] / pod_s
    harms["time_share"] = pod_s / totals["pod_s"]
    slower = affected["affected_latency_s"] / affected["usual_latency_s"] - 1
    slower = slower.where((harms["request_s"] > 0) & (slower > 0))
    stretch = affected["weighted_slowdown"] / affected["slowdown_weight"]
    harms["slowdown"] = slower.fillna(stretch.where(pod_s.notna()))
    return dict(zip(subjects, msgspec.convert(to_records(harms), list[Harm]), strict=True))


def _sum_totals(rows: pd.DataFrame, subject: pd.Series[int]) -> pd.DataFrame:
    """Sum all of each victim's requests and time. Several rows of one hour repeat them."""
    totals = rows[_TOTALS]
    hour, hours = pd.factorize(rows["hour"])
    cell = subject.to_numpy(np.int64) * len(hours) + hour
    is_repeated = np.bincount(cell)[cell] > 1
    repeated = totals[is_repeated].groupby([subject[is_repeated], hour[is_repeated]]).max()
    single: pd.DataFrame = totals[~is_repeated].groupby(subject[~is_repeated]).sum()
    return single.add(repeated.groupby(level=0).sum(), fill_value=0.0)


def weigh_harm(finding: Finding) -> tuple[float, ...]:
    """Return the key by which harm is ranked. It is relative to the victim, so that a quiet service counts too."""
    harm = finding.harm
    lost_pods = (harm.kills or 0.0) + (harm.evictions or 0.0) + (harm.node_losses or 0.0)
    added_wait = (harm.wait or 0.0) - (harm.usual_wait or 0.0)
    key = (
        lost_pods if CAUSES[finding.cause].alerts else 0.0,  # Kills by others come before a pod's own.
        lost_pods,
        harm.errors,
        harm.restarts,
        finding.severity.level,
        not finding.is_background,
        harm.has_loss,
        bool(harm.request_s),
        finding.impact,
        harm.latency_share,
        added_wait * (harm.time_share or 0.0),
        harm.request_s,
        harm.wait_s,
    )
    return tuple(value or 0.0 for value in key)


def rank_urgency(finding: Finding) -> tuple[float, ...]:
    """Return the key by which problems are ranked: the unsolved above the solved, and then by severity and harm."""
    return not finding.is_solved, finding.severity.level, *weigh_harm(finding)


def find_main_origin(findings: Sequence[Finding]) -> str:
    """Return the `origin` behind most of the harm of one problem's findings, the most urgent first."""
    weights = defaultdict[str, float](float)
    is_disruptive = findings[0].harm.is_disruptive
    for finding in findings:
        weights[finding.origin] += finding.disruptions if is_disruptive else finding.impact or 0.0
    return max(weights, key=weights.__getitem__)


def add_harm(findings: Findings, loss: pa.Table, period: Period) -> Findings:
    """Make joined findings report a period, given rows of `HOURLY_LOSS`. `join_ratings` says what stays."""
    assessed = Period(findings.since, findings.until) if findings.since and findings.until else None
    hours = select_loss(loss, period).select(HOURLY_LOSS.names)
    inside = cut_loss(hours, period, findings.incidents)
    summed = date_rises(add_callers_cost(sum_harm(add_rises(findings, inside), inside, period)))
    proofs = {finding.id: finding.proof for finding in summed.all_causes}
    return join_ratings(
        summed, rate_harm(summed.all_causes, inside, proofs, None if inside is hours else hours), assessed
    )


def sum_harm(findings: Findings, loss: pa.Table, period: Period) -> Findings:
    """Set the harm of each finding in a period, and the accounts, given rows of `HOURLY_LOSS`."""
    loss = select_loss(loss, period)
    findings = replace(findings, since=period.since, until=period.until)
    harms = summarize_harm(loss)
    measured_hours = _count_measured_hours(loss)

    def per_day(seconds: float | None) -> float | None:
        return None if seconds is None else seconds / findings.days

    causes = []
    for finding in findings.all_causes:
        harm = Harm() if finding.is_withdrawn else harms.get(finding.subject, Harm())
        finding = replace(
            finding, harm=harm, request_s=harm.request_s, latency_cost_s_per_day=per_day(harm.request_s)
        )
        if isinstance(finding, NoisyNeighbour):
            hours = None if finding.slowdown is None else measured_hours.get((finding.victim, finding.aggressor))
            finding = replace(finding, wait_s=harm.wait_s, wait_s_per_day=per_day(harm.wait_s), measured_hours=hours)
        causes.append(finding)
    return replace(
        findings.with_causes(causes),
        lost_time=_build_account(loss, "request_s", findings.days),
        waiting=_build_account(loss, "wait_s", findings.days),
        gaps=_list_gaps(loss),
    )


def sum_by_hour(loss: pa.Table, measure: str) -> pd.Series[float]:
    """Return one column's loss to noisy neighbours in each hour in which it is known, in time order."""
    rows = to_frame(loss.select(["cause", "hour", measure]).filter(_IS_NEIGHBOUR).drop_columns("cause"))
    return rows.dropna().groupby("hour")[measure].sum()


def _count_measured_hours(loss: pa.Table) -> dict[tuple[str, str], int | None]:
    """Count by victim and aggressor. The count is None if the rows include sums by day."""
    pair = ["victim", "aggressor"]
    rows = loss.select([*pair, "cause", "source", "is_measured"]).filter(
        _IS_NEIGHBOUR & (pc.field("source") == "windows")
    )
    groups = rows.unify_dictionaries().group_by(pair, use_threads=False)
    counts = groups.aggregate([("is_measured", "sum", pc.ScalarAggregateOptions(skip_nulls=False))])
    return {(row["victim"], row["aggressor"]): row["is_measured_sum"] for row in counts.to_pylist()}


def _list_gaps(loss: pa.Table) -> list[Span]:
    rows = loss.select(["cause", "hour"]).filter(pc.field("cause") == Remainder.NO_DATA.value)
    return join_spans((hour, hour + HOUR) for hour in rows["hour"].to_pylist())


def _build_account(loss: pa.Table, measure: str, days: float) -> Account | None:
    sums = _sum_by_subject(loss, measure)
    if not sums:
        return None
    if measure == "request_s":
        sums = list(_divide_node_load(sums, loss))
    by_victim = defaultdict(list)
    for row in sums:
        by_victim[row["victim"]].append(row)
    victims = {victim: _split(rows, measure, days) for victim, rows in by_victim.items()}
    ranked = sorted(victims.items(), key=lambda item: (-item[1].total_s_per_day, item[0]))
    return Account(_split(sums, measure, days), dict(ranked))


def _sum_by_subject(loss: pa.Table, column: str) -> list[dict[str, Any]]:
    key = [*SUBJECT, "resource"]
    rows = loss.select([*key, column]).filter(pc.field(column) > 0).unify_dictionaries()
    return list(rows.group_by(key, use_threads=False).aggregate([(column, "sum")]).to_pylist())


def _divide_node_load(sums: Iterable[dict[str, Any]], loss: pa.Table) -> Iterator[dict[str, Any]]:
    """If any load hurts a victim, divide all that it lost through the CPU among its neighbours by their usage.

    On a busy node, a steady workload costs as much for each core as the burst that an incident names.
    """
    weights = defaultdict[str, dict[str, float]](lambda: defaultdict(float))
    for row in _sum_by_subject(loss.filter(pc.field("cause") == Remainder.NODE_LOAD.value), "slowdown_weight"):
        weights[row["victim"]][row["aggressor"]] += row["slowdown_weight_sum"]
    of_load = defaultdict[str, float](float)
    for row in sums:
        is_from_load = row["cause"] in (*_CROWDING, Cause.NEIGHBOUR) and row["resource"] in ("", SharedResource.CPU)
        if is_from_load and row["victim"] in weights:
            of_load[row["victim"]] += row["request_s_sum"]
        else:
            yield row
    for victim, lost_s in of_load.items():
        per_weight = lost_s / sum(weights[victim].values())
        for aggressor, weight in weights[victim].items():
            yield {
                "cause": Cause.CROWDING,
                "victim": victim,
                "aggressor": aggressor,
                "request_s_sum": weight * per_weight,
            }


def _split(rows: Iterable[Mapping[str, Any]], measure: str, days: float) -> LostTime:
    """Add up sums by cause. Pods are also slow on a node of their own, so unexplained time is no cost of sharing."""
    aggressors = defaultdict[str, float](float)
    excluded = defaultdict[str, float](float)
    crowding = 0.0
    unexplained = 0.0
    for row in rows:
        daily = row[f"{measure}_sum"] / days
        if row["aggressor"]:
            aggressors[row["aggressor"]] += daily
        elif row["cause"] in _CROWDING:
            crowding += daily
        elif measure == "wait_s" or row["cause"] in (Cause.CPU_LIMIT, Cause.DEPENDENCY):
            excluded[row["cause"]] += daily
        else:
            unexplained += daily
    ranked = sorted(aggressors.items(), key=lambda item: -item[1])
    total = sum(aggressors.values()) + crowding
    return LostTime(total, dict(ranked), crowding, unexplained, dict(excluded))
