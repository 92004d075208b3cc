"""Add up the time that sharing nodes costs each victim and the whole cluster, in latency and in waiting."""

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

import pandas as pd

from featurestore.arrow_conversion import to_records
from featurestore.finding_records import Account, LostTime
from featurestore.findings.records import NoisyNeighbour

_EXCLUDED_WAITS: Final = ("cpu_limit", "own_threads", "memory")


def account_for_latency(findings: Sequence[NoisyNeighbour], workloads: pd.DataFrame) -> Account | None:
    """Return the request time that is lost, or None if none is known. `workloads` are `WORKLOAD_ASSESSMENTS`."""
    costs = [finding.latency_cost_s_per_day for finding in findings]
    return _build_account(findings, costs, workloads, "latency")


def account_for_waiting(findings: Sequence[NoisyNeighbour], workloads: pd.DataFrame) -> Account | None:
    """Return the time for which pods wait, or None if no pressure was measured."""
    costs = [finding.wait_s_per_day for finding in findings]
    return _build_account(findings, costs, workloads, "wait")


def _build_account(
    findings: Sequence[NoisyNeighbour], costs: Sequence[float | None], workloads: pd.DataFrame, measure: str
) -> Account | None:
    named: dict[str, dict[str, float]] = defaultdict(dict)
    for finding, cost in zip(findings, costs, strict=True):
        if cost and cost > 0:
            named[finding.victim][finding.aggressor] = cost
    victims = {}
    for row in to_records(workloads):
        crowding = row.get(f"{measure}_crowding_s_per_day") or 0.0
        unexplained = row.get(f"{measure}_unexplained_s_per_day") or 0.0
        excluded = {part: lost for part in _EXCLUDED_WAITS if (lost := row.get(f"{measure}_{part}_s_per_day"))}
        entry = _total(named[row["workload"]], crowding, unexplained, excluded)
        if entry.total_s_per_day or excluded:
            victims[row["workload"]] = entry
    if not victims:
        return None
    entries = victims.values()
    aggressors = _add(entry.aggressors for entry in entries)
    crowding = sum(entry.crowding_s_per_day for entry in entries)
    unexplained = sum(entry.unexplained_s_per_day for entry in entries)
    excluded = _add(entry.excluded for entry in entries)
    ranked = sorted(victims.items(), key=lambda item: -item[1].total_s_per_day)
    return Account(_total(aggressors, crowding, unexplained, excluded), dict(ranked))


def _total(named: Mapping[str, float], crowding: float, unexplained: float, excluded: dict[str, float]) -> LostTime:
    ranked = sorted(named.items(), key=lambda item: -item[1])
    total = sum(named.values()) + crowding + unexplained
    return LostTime(total, dict(ranked), crowding, unexplained, excluded)


def _add(parts: Iterable[Mapping[str, float]]) -> dict[str, float]:
    sums: dict[str, float] = defaultdict(float)
    for part in parts:
        for name, seconds in part.items():
            sums[name] += seconds
    return dict(sums)
