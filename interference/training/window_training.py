"""Train on latency and usage windows, and add the result to the model that was trained on activations.

Windows are fitted in slices (`window_slices`), and findings outlast the training period. If both estimators have the
same pair, the estimate from activations is used, because it is based on single executions and not on averages.
The window estimate only replaces an unknown pair.
"""

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, replace
from datetime import datetime
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc
from duckdb import DuckDBPyConnection

from featurestore.arrow_conversion import from_frame, to_frame
from featurestore.microseconds import from_micros, to_micros
from featurestore.records.hourly_loss import DAY, HOUR, RETENTION
from featurestore.records.impact import IMPACT
from featurestore.records.subject_tables import drop_pairs
from featurestore.records.verdicts import PairStatus
from featurestore.schemas import DETAIL_TABLES, PARTLY_ASSESSED, WINDOW_PAIRS
from featurestore.store.engine.database import Store
from featurestore.store.reads import window_queries
from featurestore.store.tables import incident_queries, loss_queries, queries
from interference.profiles.function_profiles import AMOUNTS
from interference.profiles.workload_profiles import build_workload_profiles
from interference.registry import models
from interference.registry.models import WINDOWS_METRIC, Model
from interference.registry.slices import compute_fingerprint, digest_code, list_slices, write_lock
from interference.training import window_slices
from interference.training.config import TrainingConfig
from interference.training.engines.base import Engine, Progress, TrainingResult
from interference.training.engines.output_tables import table_schema
from interference.training.engines.slice_pooling import count_statuses
from interference.verdict_rules import check_incidents
from interference.windows.analysis import pool_slices
from pipeline.records import Period

#: The tables besides ``pairs`` that a fit on windows produces.
_TABLES = ("window_pairs", "workload_assessments", "node_causes", "workload_profiles")
#: Resource profiles are computed from this many of the newest windows, or from the newest day if that has more.
_MAX_PROFILE_ROWS = 2_000_000


@dataclass(frozen=True, slots=True)
class WindowResult:
    """The part of a model that was learned from windows.

    Attributes:
        tables: Model tables by name, including this estimator's rows of ``pairs``. Empty if there are no windows.
        metrics: JSON values to store with the model. Empty if there are no windows.
        reason: Why this part differs from that of the previous model, or "" if it does not.
        is_postponed: Whether there are new windows, which wait for a later fit.
    """

    tables: Mapping[str, pa.Table]
    metrics: Mapping[str, Any]
    reason: str = ""
    is_postponed: bool = False

    @property
    def period(self) -> tuple[int, int]:
        """Start and end of the windows that were used, in epoch microseconds. There must be some."""
        return self.metrics["since"], self.metrics["until"]


def train_windows(
    store: Store,
    cluster: str,
    now: datetime,
    config: TrainingConfig,
    engine: Engine,
    progress: Progress,
    previous: Model | None,
    *,
    full: bool,
) -> WindowResult:
    """Fit the days of windows that changed, or with `full` all that are stored, and pool them.

    While collections follow the cluster, that happens once an hour, or when a service is slow for no known reason.
    """
    before = previous.metrics.get(WINDOWS_METRIC) if previous else None
    period = store.read(lambda con: window_queries.choose_period(con, cluster, now, config.period))
    if period is None:
        return WindowResult({}, {}, "the windows have expired" if before else "")
    if before and not full and store.read(lambda con: _can_wait(con, cluster, before, period)):
        return replace(store.read(lambda con: read_previous_result(con, previous)), is_postponed=True)
    plan = store.read(lambda con: window_slices.plan_slices(con, cluster, now, config.read_claims))
    calls = store.read(lambda con: queries.read_workload_calls(con, cluster))
    # A culprit is remembered after the training period, like a finding.
    incidents = store.read(lambda con: incident_queries.read_incidents(con, cluster, period.until - RETENTION))
    incidents = [incident for incident in incidents if incident.culprits or incident.last_seen >= period.since]
    accusations = [sorted(pairs) for pairs in check_incidents(incidents).values()]
    inputs = compute_fingerprint((plan.wanted, digest_code(), period, calls, accusations))
    if before and before["inputs"] == inputs and not full:
        return store.read(lambda con: read_previous_result(con, previous))
    plan = replace(plan, to_fit=plan.wanted) if full else plan
    window_slices.fit_slices(store, cluster, plan, engine.fit_windows, config.read_claims, progress)

    with write_lock(store):
        parts = store.read(lambda con: list_slices(con, cluster, "windows"))
        recent = [part for part in parts if part.until > to_micros(period.since)]
        earlier = window_slices.load_memory(store, cluster, parts[: -len(recent)], plan)
        slices = [each for each in window_slices.load_slices(store, cluster, recent) if len(each.workloads)]
    analysis = pool_slices(slices, calls, earlier=earlier, incidents=incidents)
    pairs = to_frame(analysis.pairs)
    pairs = pairs.assign(period_start=period.since, period_end=period.until, node_type="")
    is_past = pairs["last_met"] < period.since
    pairs.loc[is_past, "period_start"] = from_micros(parts[0].since)
    pairs.loc[is_past, "period_end"] = pairs["last_met"]
    tables = {
        "pairs": from_frame(pairs, table_schema("pairs")),
        "window_pairs": from_frame(pairs, WINDOW_PAIRS),
        "workload_assessments": analysis.workload_assessments,
        "node_causes": analysis.node_causes,
        "workload_profiles": _build_profiles(store, cluster, now, config),
    }
    reasons = Counter(analysis.workload_assessments["reason"].to_pylist())
    metrics = {
        "inputs": inputs,
        "code": digest_code(),
        "settled_rows": store.read(lambda con: _count_settled(con, cluster, period.until)),
        "rows": sum(part.rows for part in recent),
        "calls": len(calls),
        "since": to_micros(period.since),
        "until": to_micros(period.until),
        "workloads": len(analysis.workload_assessments),
        "assessed": reasons.pop("", 0) + reasons.pop(PARTLY_ASSESSED, 0),
        "unassessed": dict(reasons),
    }
    return WindowResult(tables, metrics, f"windows: fitted {len(plan.to_fit):,} of {len(parts):,} slices")


def _can_wait(con: DuckDBPyConnection, cluster: str, fitted: Mapping[str, Any], period: Period) -> bool:
    """Return whether the windows since the last fit are few, and the collections have explained what they show."""
    until = from_micros(fitted["until"])
    searched = incident_queries.read_searched_until(con, cluster)
    return (
        until < period.until < until + HOUR
        and period.until - period.since >= IMPACT.short_history
        and searched is not None
        and searched >= period.until
        and fitted.get("code") == digest_code()
        and fitted["settled_rows"] == _count_settled(con, cluster, until)
        and not loss_queries.has_unexplained_delay(con, cluster, until)
    )


def _count_settled(con: DuckDBPyConnection, cluster: str, until: datetime) -> int:
    """Count the windows of a day that only a refilled gap or an import can change."""
    return window_queries.count_windows(con, cluster, Period(until - DAY - HOUR, until - HOUR))


def _build_profiles(store: Store, cluster: str, now: datetime, config: TrainingConfig) -> pa.Table:
    period = store.read(lambda con: window_queries.choose_period(con, cluster, now, config.period, _MAX_PROFILE_ROWS))
    assert period is not None
    specs = store.read(lambda con: queries.read_nodes(con, cluster, period.since))
    return build_workload_profiles(window_queries.read_windows(store, cluster, period, AMOUNTS), specs)


def read_previous_result(con: DuckDBPyConnection, previous: Model | None) -> WindowResult:
    """Read the part of a saved model that was learned from windows."""
    if previous is None or not previous.metrics.get(WINDOWS_METRIC):
        return WindowResult({}, {})
    pairs = models.read_table(con, previous, "pairs")
    tables = {name: models.read_table(con, previous, name) for name in _TABLES}
    return WindowResult(
        {"pairs": pairs.filter(pc.is_valid(pairs["signal"])), **tables}, previous.metrics[WINDOWS_METRIC]
    )


def combine_results(result: TrainingResult, windows: WindowResult) -> TrainingResult:
    """Add the part that was learned from windows to the result of training on activations."""
    metrics = {**result.metrics, WINDOWS_METRIC: dict(windows.metrics)}
    details = {
        **result.details,
        **{name: windows.tables.get(name, DETAIL_TABLES[name].empty_table()) for name in _TABLES},
    }
    result = replace(result, metrics=metrics, details=details, changed=result.changed or bool(windows.reason))
    if not windows.tables:
        return result
    schema = table_schema("pairs")
    from_activations = result.tables["pairs"].cast(schema)
    from_windows = windows.tables["pairs"].cast(schema)
    from_activations = drop_pairs(
        from_activations, drop_pairs(_estimated(from_windows), _estimated(from_activations))
    )
    pairs = pa.concat_tables([from_activations, drop_pairs(from_windows, from_activations)]).unify_dictionaries()
    return replace(
        result,
        tables={**result.tables, "pairs": pairs},
        details={**details, "window_pairs": drop_pairs(details["window_pairs"], from_activations)},
        metrics={**metrics, "pairs": count_statuses(pairs)},
    )


def _estimated(pairs: pa.Table) -> pa.Table:
    return pairs.filter(pc.not_equal(pairs["status"].cast(pa.string()), PairStatus.UNKNOWN))
