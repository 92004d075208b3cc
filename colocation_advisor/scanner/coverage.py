"""Says how much of a cluster a scan assessed, and what it would take to assess more."""

import math
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Final

import msgspec
import numpy as np
import pandas as pd
from duckdb import DuckDBPyConnection

from colocation_advisor.scanner.history import ScanHistory
from featurestore.records.findings import Coverage, Findings, NotAssessed
from pipeline.formats import count_noun, format_duration
from pipeline.function_names import is_function, is_unidentified
from pipeline.objects.workloads import is_batch

_NO_SIGNAL: Final = "no usable metric of its request latency or CPU pressure was found"
_ONLY_CALLERS: Final = "only its callers measure its latency, which cannot compare its replicas"

#: The history that is needed to find a slowdown of `_SLOWDOWN` with `_Z` standard errors assumes a neighbour that is
#: busy for `_BUSY_SHARE` of the time, and one independent observation per window, but at most one a minute.
_SLOWDOWN, _Z, _BUSY_SHARE, _MIN_OBSERVATIONS = 0.25, 3.0, 0.25, 30
_NOISE: Final = """
    SELECT workload, median(abs(change)) / 0.954 FROM (  -- the standard deviation, if the noise is normal
        SELECT workload, ln(latency_sum_s / requests) AS latency,
            latency - lag(latency) OVER (PARTITION BY pod ORDER BY "time") AS change
        FROM windows WHERE requests >= 1 AND latency_sum_s > 0 AND "time" >= ?::TIMESTAMPTZ - INTERVAL 1 DAY
    ) WHERE change IS NOT NULL GROUP BY workload
"""


def add_coverage(findings: Findings, history: ScanHistory, assessments: pd.DataFrame) -> Findings:
    """Add the coverage, the inventory, the metrics that could be used, and a note if the history is too short.

    Args:
        findings: The findings of the scan.
        history: What it read.
        assessments: The rows of `featurestore.schemas.WORKLOAD_ASSESSMENTS` for the reported workloads.
    """
    services = {name for name in assessments["workload"] if name in history.latency_metrics or not is_batch(name)}
    assessed = assessments[assessments["assessed"] & assessments["signal"].eq("latency")]
    requests = assessments["requests"].sum()
    not_assessed = [_explain_missing_signal(entry, history) for entry in findings.not_assessed]
    step = max(_list_steps(sorted(services), not_assessed, history), key=lambda step: step[0])
    share = float(assessed["requests"].sum() / requests) if requests else None
    steps = [step[1]] if step[0] else []
    notes = history.store.read(lambda con: _check_length(con, history, services))
    if not findings.findings:
        steps = notes + steps
        notes = []
    return msgspec.structs.replace(
        findings,
        coverage=Coverage(len(services), len(assessed), share, " ".join(steps)),
        not_assessed=not_assessed,
        inventory=history.inventory,
        notes=notes + findings.notes,
    )


def _explain_missing_signal(entry: NotAssessed, history: ScanHistory) -> NotAssessed:
    if entry.reason != "no_latency_signal":
        return entry
    explanation = _ONLY_CALLERS if entry.workload in history.latency_metrics else _NO_SIGNAL
    return NotAssessed(entry.workload, entry.reason, explanation, history.candidates.get(entry.workload, []))


def _list_steps(
    services: Sequence[str], not_assessed: Sequence[NotAssessed], history: ScanHistory
) -> Iterator[tuple[int, str]]:
    """Yield the number of services that each step could add, and the step. Cheap steps come first."""
    brief = sum(entry.reason == "too_little_history" and entry.workload in services for entry in not_assessed)
    yield brief, f"Scan a longer period, to add {count_noun(brief, 'service')} with too little history."
    unmeasured = [name for name in services if name not in history.latency_metrics and not is_unidentified(name)]
    count = sum(map(is_function, unmeasured))
    yield count, f"With OpenWhisk's API, colocate collect measures the durations of {count_noun(count, 'function')}."
    unmeasured = [name for name in unmeasured if not is_function(name)]
    timers = Counter(metric for name in unmeasured for metric in history.candidates.get(name, ()))
    for metric, count in timers.most_common(1):
        yield (
            count,
            f"If {metric} measures requests, add --latency-metric {metric} for {count_noun(count, 'service')}.",
        )
    count = sum(name not in history.candidates for name in unmeasured)
    if history.unmatched_families:
        yield count, f"Give the series of {history.unmatched_families[0]} the labels namespace and pod."
    yield (
        count,
        f"Let Prometheus scrape a histogram of request latency from {count_noun(count, 'service')} without one.",
    )


def _check_length(con: DuckDBPyConnection, history: ScanHistory, services: set[str]) -> list[str]:
    """Return a note if the history is too short for a service with the median noise."""
    noise = [sd for workload, sd in con.execute(_NOISE, [history.until]).fetchall() if workload in services]
    if not noise:
        return []
    observations = (_Z * float(np.median(noise)) / math.log1p(_SLOWDOWN)) ** 2 / (_BUSY_SHARE * (1 - _BUSY_SHARE))
    needed_s = max(observations, _MIN_OBSERVATIONS) * max(history.window_s, 60)
    if needed_s <= (history.until - history.since).total_seconds():
        return []
    return [
        f"The history is too short to find a slowdown of 25 % reliably. A typical service here needs about"
        f" {format_duration(needed_s)}, if its neighbour is busy a quarter of the time."
    ]
