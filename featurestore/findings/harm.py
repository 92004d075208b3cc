"""Sum the hourly loss of any period: the harm to each victim, its rank, and the accounts of lost time."""

from collections import defaultdict
from collections.abc import Iterable, Mapping
from datetime import datetime
from typing import Any, Final, TypeVar

import msgspec
import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.compute as pc
from msgspec.structs import replace

from featurestore.arrow_conversion import to_frame, to_records
from featurestore.records.finding_parts import Account, Cause, Harm, LostTime
from featurestore.records.findings import Finding, Findings, NoisyNeighbour, Subject
from featurestore.records.hourly_loss import AFFECTED, EVENTS, HOUR, SUBJECT, Remainder, floor_hour
from pipeline.objects.workloads import is_batch
from pipeline.records import Period

#: Harm is severe from this slowdown on, however few requests it affects. The alert has the same default.
SEVERE_SLOWDOWN: Final = 0.25

_LOSSES: Final = ["request_s", "wait_s", *EVENTS]
_NAMES: Final = [*SUBJECT, "resource"]
_MEASURES: Final = ["hour", "last_seen", "slowdown", "requests", "latency_s", "pod_s", *_LOSSES, *AFFECTED]
_CROWDING: Final = (Remainder.CROWDING, Cause.OVERCOMMITTED_NODE)
_SomeFinding = TypeVar("_SomeFinding", bound=Finding)


def select_loss(loss: pa.Table, period: Period) -> pa.Table:
    """Return the rows of `HOURLY_LOSS` in the hours that a period touches."""
    is_selected = pc.and_(
        pc.greater_equal(loss["hour"], floor_hour(period.since)), pc.less(loss["hour"], period.until)
    )
    return filter_loss(loss, is_selected)


def filter_loss(loss: pa.Table, is_selected: pa.ChunkedArray) -> pa.Table:
    """Filter rows, without a copy if all remain. A month of a large cluster has hundreds of megabytes."""
    return loss if pc.all(is_selected, skip_nulls=False).as_py() else loss.filter(is_selected)


def summarize_harm(loss: pa.Table) -> list[Harm]:
    """Sum rows of `HOURLY_LOSS` for each victim and finding, the worst first, including those that lost nothing."""
    loss = filter_loss(loss.select([*_NAMES, *_MEASURES]), pc.is_in(loss["cause"], pa.array(list(Cause))))
    if not loss.num_rows:
        return []
    # A month has a million rows. Their names stay in Arrow, which does not hold the GIL and so delay the webhook.
    keys = pc.binary_join_element_wise(
        *(loss[name].cast(pa.string()) for name in SUBJECT), "\n", null_handling="replace"
    )
    subject = pd.Series(pc.index_in(keys, keys.unique().sort()).to_numpy())
    rows = to_frame(loss.select(_MEASURES))
    # The hours before a relapse or after a fix must not dilute the harm.
    harmful_hours = rows["hour"].where(rows["last_seen"].notna()).groupby(subject)
    is_within = rows["hour"].between(harmful_hours.transform("min"), harmful_hours.transform("max"))
    rows["weighted_slowdown"] = rows["slowdown"] * rows["affected_pod_s"]
    affected = rows[[*AFFECTED, "weighted_slowdown"]].where(is_within, axis=0).groupby(subject).sum()
    affected = affected.where(affected > 0)
    totals = _sum_totals(rows, subject)
    totals = totals.where(totals > 0)

    harms = _name_subjects(loss, subject)
    harms[_LOSSES] = rows.groupby(subject)[_LOSSES].sum(min_count=1)
    harms["last_seen"] = rows.groupby(subject)["last_seen"].max()
    requests = affected["affected_requests"].where(harms["request_s"] > 0)
    harms["usual_latency_s"] = affected["usual_latency_s"] / requests
    harms["latency_s"] = affected["affected_latency_s"] / requests
    harms["request_share"] = requests / totals["requests"]
    harms["latency_share"] = harms["request_s"] / totals["latency_s"]
    pod_s = affected["affected_pod_s"].where(harms["wait_s"] > 0)
    harms["usual_wait"] = affected["usual_wait_s"].fillna(0.0) / pod_s
    harms["wait"] = affected["affected_wait_s"] / pod_s
    harms["time_share"] = pod_s / totals["pod_s"]
    slower = harms["latency_s"] / harms["usual_latency_s"] - 1
    harms["slowdown"] = slower.fillna(affected["weighted_slowdown"] / pod_s)
    return sorted(msgspec.convert(to_records(harms), list[Harm]), key=measure_severity, reverse=True)


def _sum_totals(rows: pd.DataFrame, subject: "pd.Series[int]") -> pd.DataFrame:
    """Sum all of each victim's requests and time. Several rows of one hour repeat them."""
    totals = rows[["requests", "latency_s", "pod_s"]]
    hour, hours = pd.factorize(rows["hour"])
    cell = subject.to_numpy(np.int64) * len(hours) + hour
    is_repeated = np.bincount(cell)[cell] > 1
    repeated = totals[is_repeated].groupby([subject[is_repeated], hour[is_repeated]]).max()
    single: pd.DataFrame = totals[~is_repeated].groupby(subject[~is_repeated]).sum()
    return single.add(repeated.groupby(level=0).sum(), fill_value=0.0)


def _name_subjects(loss: pa.Table, subject: "pd.Series[int]") -> pd.DataFrame:
    """Return the names of each subject, with the resource of its worst hour."""
    resources = loss["resource"].cast(pa.string())
    resource = pd.Series(pc.index_in(resources, resources.unique()).to_numpy()).groupby(subject)
    has_several = resource.transform("min") < resource.transform("max")
    candidates = subject[has_several | ~subject.duplicated()]  # Sorting all rows would take a second.
    order = [(name, "descending") for name in ("kills", "evictions", "errors", "restarts", "request_s", "wait_s")]
    by_harm = pc.sort_indices(loss.select(_LOSSES).take(candidates.index.to_numpy()), order)
    worst_rows = candidates.take(by_harm.to_numpy()).drop_duplicates().sort_values().index
    return to_frame(loss.select(_NAMES).take(worst_rows.to_numpy()))


def measure_severity(harm: Harm) -> tuple[float, ...]:
    """Return the key by which harm is ranked. It is relative to the victim, so that a quiet service counts too."""
    lost_pods = (harm.kills or 0.0) + (harm.evictions or 0.0)
    is_awaited = bool(harm.request_s) or not is_batch(harm.victim)
    is_severe = is_awaited and (harm.slowdown or 0.0) >= SEVERE_SLOWDOWN
    added_wait = (harm.wait or 0.0) - (harm.usual_wait or 0.0)
    wait_share = added_wait * (harm.time_share or 0.0)
    key = (
        lost_pods,
        harm.errors,
        harm.restarts,
        is_severe,
        is_awaited,
        harm.latency_share,
        wait_share,
        harm.request_s,
        harm.wait_s,
    )
    return tuple(value or 0.0 for value in key)


def add_harm(findings: Findings, loss: pa.Table, period: Period) -> Findings:
    """Make the findings report a period, given rows of `HOURLY_LOSS`. Their ranks, states and plan stay the same."""
    loss = select_loss(loss, period)
    findings = replace(findings, since=period.since, until=period.until)
    harms = summarize_harm(loss)
    measured_hours = _count_measured_hours(loss)
    by_subject = defaultdict(list)
    for harm in harms:
        is_of_node = harm.cause in (Cause.SLOW_NODE, Cause.OVERCOMMITTED_NODE)
        by_subject[Subject(harm.cause, "" if is_of_node else harm.victim, harm.aggressor, harm.node)].append(harm)

    def add_cost(finding: _SomeFinding) -> _SomeFinding:
        known = [harm.request_s for harm in by_subject[finding.subject] if harm.request_s is not None]
        if not known:
            return replace(finding, request_s=None, latency_cost_s_per_day=None)
        return replace(finding, request_s=sum(known), latency_cost_s_per_day=sum(known) / findings.days)

    def add_own_harm(finding: NoisyNeighbour) -> NoisyNeighbour:
        finding = replace(add_cost(finding), harm=None, wait_s=None, wait_s_per_day=None)
        finding = replace(finding, measured_hours=measured_hours.get((finding.victim, finding.aggressor)))
        for harm in by_subject[finding.subject]:
            if _has_loss(harm):
                finding = replace(finding, harm=harm)
            if harm.wait_s is not None:
                finding = replace(finding, wait_s=harm.wait_s, wait_s_per_day=harm.wait_s / findings.days)
        return finding

    return replace(
        findings,
        findings=[add_own_harm(finding) for finding in findings.findings],
        other_causes=[add_cost(finding) for finding in findings.other_causes],
        harms=[harm for harm in harms if harm.aggressor and _has_loss(harm)],
        lost_time=_build_account(loss, "request_s", findings.days),
        waiting=_build_account(loss, "wait_s", findings.days),
        gaps=_join_gaps(loss),
    )


def sum_by_hour(loss: pa.Table, measure: str) -> "pd.Series[float]":
    """Return one column's loss to noisy neighbours in each hour in which it is known, in time order."""
    rows = to_frame(
        loss.select(["aggressor", "hour", measure]).filter(pc.field("aggressor") != "").drop_columns("aggressor")
    )
    return rows.dropna().groupby("hour")[measure].sum()


def _has_loss(harm: Harm) -> bool:
    return any(getattr(harm, name) for name in (*_LOSSES, "last_seen"))


def _count_measured_hours(loss: pa.Table) -> dict[tuple[str, str], int | None]:
    """Count by victim and aggressor. The count is None if the rows include sums by day."""
    pair = ["victim", "aggressor"]
    rows = loss.select([*pair, "source", "is_measured"]).filter(pc.field("source") == "windows")
    groups = rows.unify_dictionaries().group_by(pair, use_threads=False)
    counts = groups.aggregate([("is_measured", "sum", pc.ScalarAggregateOptions(skip_nulls=False))])
    return {(row["victim"], row["aggressor"]): row["is_measured_sum"] for row in counts.to_pylist()}


def _join_gaps(loss: pa.Table) -> list[tuple[datetime, datetime]]:
    gaps: list[tuple[datetime, datetime]] = []
    for hour in sorted(
        loss.select(["cause", "hour"]).filter(pc.field("cause") == Remainder.NO_DATA.value)["hour"].to_pylist()
    ):
        start = hour
        if gaps and gaps[-1][1] == hour:
            start, _ = gaps.pop()
        gaps.append((start, hour + HOUR))
    return gaps


def _build_account(loss: pa.Table, measure: str, days: float) -> Account | None:
    key = ["victim", "cause", "aggressor"]
    lost = loss.select([*key, measure]).filter(pc.field(measure) > 0)
    sums = lost.unify_dictionaries().group_by(key, use_threads=False).aggregate([(measure, "sum")]).to_pylist()
    if not sums:
        return None
    by_victim = defaultdict(list)
    for row in sums:
        by_victim[row["victim"]].append(row)
    victims = {victim: _split(rows, measure, days) for victim, rows in by_victim.items()}
    ranked = sorted(victims.items(), key=lambda item: (-item[1].total_s_per_day, item[0]))
    return Account(_split(sums, measure, days), dict(ranked))


def _split(rows: Iterable[Mapping[str, Any]], measure: str, days: float) -> LostTime:
    """Add up sums by cause. Pods also wait on a node of their own, so unexplained waiting is no cost of sharing."""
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
        elif measure == "wait_s" or row["cause"] == Cause.CPU_LIMIT:
            excluded[row["cause"]] += daily
        else:
            unexplained += daily
    ranked = sorted(aggressors.items(), key=lambda item: -item[1])
    total = sum(aggressors.values()) + crowding + unexplained
    return LostTime(total, dict(ranked), crowding, unexplained, dict(excluded))
