"""Measure what a plan has won where any load hurts.

A pool or new nodes help all services at once, so the receipt of no single finding shows their gain.
"""

import math
from collections.abc import Collection, Mapping
from datetime import datetime, timedelta
from statistics import fmean, pstdev
from typing import Final

import pyarrow as pa
import pyarrow.compute as pc

from featurestore.proofs.measurements import measure_latencies
from featurestore.records.finding_parts import Improvement, Latency
from featurestore.records.findings import Findings

#: A period of this length has all times of the day. A scan of one day can lack its first and its last window.
_WHOLE_DAY: Final = timedelta(hours=23)
#: The half width of a 90 % interval, in standard errors.
_Z_90: Final = 1.645


def measure_improvement(
    findings: Findings, windows: pa.Table, services: Collection[str], baseline: Findings | None
) -> Improvement | None:
    """Compare the services' latency before and after the baseline or the known remedies. None unless it fell."""
    since = baseline.until if baseline else _date_remedies(findings)
    if since is None or not services:
        return None
    windows = windows.select(["workload", "time", "seconds", "requests", "latency_sum_s"])
    windows = windows.filter(pc.field("workload").isin(list(services)))
    before = windows.filter(pc.field("time") < since)
    after = windows.filter(pc.field("time") >= since)
    if baseline and not before.num_rows and timedelta(days=min(baseline.days, findings.days)) >= _WHOLE_DAY:
        return _compare(since, baseline.latencies, measure_latencies(after))
    return _compare(since, _measure_same_hours(before, after), _measure_same_hours(after, before))


def _date_remedies(findings: Findings) -> datetime | None:
    changes = [finding.change for finding in findings.all_causes if finding.change]
    times = [change.at for change in changes if change.is_remedy and change.at]
    return sorted(times)[len(times) // 2] if times else None


def _measure_same_hours(windows: pa.Table, others: pa.Table) -> dict[str, Latency]:
    """Use only the hours of the day that both periods have, so that a quiet night does not pass for a gain."""
    shared = windows.filter(pc.is_in(_read_hours(windows), _read_hours(others).unique()))
    return measure_latencies(shared) if shared.num_rows else {}


def _read_hours(windows: pa.Table) -> pa.ChunkedArray:
    """Return the hours in UTC. The cast drops the time zone, which Arrow may be unable to look up on Windows."""
    times = windows["time"]
    return pc.hour(times.cast(pa.timestamp(times.type.unit)))


def _compare(since: datetime, before: Mapping[str, Latency], after: Mapping[str, Latency]) -> Improvement | None:
    changes = []
    margins = []
    for name in before.keys() & after.keys():
        old = before[name]
        new = after[name]
        from_load = old.load_slope * math.log(new.request_rate / old.request_rate)
        changes.append(math.log(new.latency_s / old.latency_s) - min(from_load, 0.0))
        margins.append(math.hypot(old.margin, new.margin))
    if not changes:
        return None
    # Releases and backends also change a service's latency, which only the spread among the services shows.
    margin = max(fmean(margins), _Z_90 * pstdev(changes)) / math.sqrt(len(changes))
    if fmean(changes) + margin >= 0:
        return None
    return Improvement(since, len(changes), -math.expm1(fmean(changes)))
