"""Train on latency and usage windows, and add the result to the model that was trained on activations.

The window estimator has no incremental form. A training run either fits the whole period again, or copies the window
results of the previous model. Findings outlast the period (`featurestore.services.memory`).

If both estimators have the same pair, the estimate from activations is used, because it is based on single
executions and not on averages. The window estimate only replaces an unknown pair.
"""

import hashlib
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc
from duckdb import DuckDBPyConnection

from featurestore.arrow_conversion import from_frame, to_frame
from featurestore.profiles.workload_profiles import build_workload_profiles
from featurestore.registry import models
from featurestore.registry.models import Model
from featurestore.schemas import DETAIL_TABLES, WINDOW_PAIRS
from featurestore.services import memory
from featurestore.services.analysis import analyze_windows
from featurestore.store import queries, window_queries
from featurestore.store.database import Store
from featurestore.training.config import TrainingConfig, from_micros, to_micros
from featurestore.training.engines.base import Engine, Progress, TrainingResult
from featurestore.training.engines.output_tables import table_schema
from pipeline.records import Period

#: Key of the window estimator's entries in a model's metrics.
WINDOWS_METRIC = "windows"

#: The tables besides ``pairs`` that a fit on windows produces.
_TABLES = ("window_pairs", "workload_assessments", "node_causes", "workload_profiles")
#: A history of up to this many rows is fitted again after any change, because that takes only seconds.
_MAX_SMALL_HISTORY = 250_000
#: A larger history is fitted again when this share of its rows has changed.
_MIN_CHANGED_SHARE = 0.01
#: Collections rewrite recent windows. A change that is older than this counts as late data.
_MAX_REWRITE_AGE = timedelta(hours=1)
#: The end of a longer period is also fitted by itself, to notice that an aggressor has become harmless.
_RECENT = timedelta(days=2)


@dataclass(frozen=True, slots=True)
class WindowPlan:
    """The windows that a training run would use, and whether they need a new fit.

    Attributes:
        period: The period to train on.
        calls: The (caller, callee) pairs of workloads.
        metrics: A summary of the data and the settings. It is stored with the model, to detect changes later.
        reason: Why a new fit is needed, or "" if the previous results are still good.
        previous: The model that holds them.
    """

    period: Period
    calls: list[tuple[str, str]]
    metrics: Mapping[str, Any]
    reason: str
    previous: Model | None


@dataclass(frozen=True, slots=True)
class WindowResult:
    """The part of a model that was learned from windows.

    Attributes:
        tables: Model tables by name, including this estimator's rows of ``pairs``. Empty if there are no windows.
        metrics: JSON values to store with the model. Empty if there are no windows.
        reason: Why this part differs from that of the previous model, or "" if it does not.
    """

    tables: Mapping[str, pa.Table]
    metrics: Mapping[str, Any]
    reason: str = ""

    @property
    def period(self) -> tuple[int, int]:
        """Start and end of the windows that were used, in epoch microseconds. There must be some."""
        return self.metrics["since"], self.metrics["until"]


def plan_windows(
    con: DuckDBPyConnection,
    cluster: str,
    now: datetime,
    config: TrainingConfig,
    previous: Model | None,
    *,
    full: bool,
) -> WindowPlan | None:
    """Choose the windows to train on and decide whether to fit them, or return None if the cluster has none."""
    period = window_queries.choose_period(con, cluster, now, config.period, config.max_windows)
    if period is None:
        return None
    n_rows, last_written = window_queries.count_rows(con, cluster, period)
    calls = queries.read_workload_calls(con, cluster)
    settings = repr((config.code_version, config.period, config.max_windows, calls))
    metrics = {
        "rows": n_rows,
        "calls": len(calls),
        "since": to_micros(period.since),
        "until": to_micros(period.until),
        "shortened": period != window_queries.choose_period(con, cluster, now, config.period),
        "last_written": to_micros(last_written),
        "fitted_at": to_micros(now),
        "fingerprint": hashlib.blake2b(settings.encode(), digest_size=8).hexdigest(),
    }
    before = None if previous is None else previous.metrics.get(WINDOWS_METRIC)
    if full:
        reason = "full fit requested"
    elif not before:
        reason = "first windows"
    elif before["fingerprint"] != metrics["fingerprint"]:
        reason = "the version, the settings or the calls between workloads changed"
    else:
        reason = _describe_changes(con, cluster, period, before, metrics, config)
    return WindowPlan(period, calls, metrics, reason, previous)


def fit_windows(store: Store, cluster: str, plan: WindowPlan, engine: Engine, progress: Progress) -> WindowResult:
    """Estimate slowdowns and resource profiles from the windows of the planned period."""
    windows = window_queries.read_windows(store, cluster, plan.period)
    specs = store.read(lambda con: queries.read_nodes(con, cluster, plan.period.since))
    profiles = build_workload_profiles(windows, specs)
    analysis = analyze_windows(windows, plan.calls, map_victims=engine.map_victims, progress=progress)
    pairs = to_frame(analysis.pairs).assign(period_start=plan.period.since, period_end=plan.period.until)
    if (earlier := store.read(lambda con: read_previous_result(con, plan.previous)).tables) and earlier["pairs"]:
        details = to_frame(earlier["window_pairs"]).drop(columns="signal")
        pairs = memory.remember_findings(pairs, to_frame(earlier["pairs"]).merge(details, on=["victim", "aggressor"]))
    recent_since = plan.period.until - _RECENT
    if (
        recent_since > plan.period.since
        and (memory.select_findings(pairs) & (pairs["last_met"] > recent_since)).any()
    ):
        recent = analyze_windows(
            windows.filter(pc.field("time") >= recent_since), plan.calls, map_victims=engine.map_victims
        )
        pairs = memory.prefer_recent(
            pairs, to_frame(recent.pairs).assign(period_start=recent_since, period_end=plan.period.until)
        )
    tables = {
        "pairs": from_frame(pairs.assign(node_type=""), table_schema("pairs")),
        "window_pairs": from_frame(pairs, WINDOW_PAIRS),
        "workload_assessments": analysis.workload_assessments,
        "node_causes": analysis.node_causes,
        "workload_profiles": profiles,
    }
    reasons = Counter(analysis.workload_assessments["reason"].to_pylist())
    n_assessed = reasons.pop("", 0)
    metrics = {**plan.metrics, "workloads": len(profiles), "assessed": n_assessed, "unassessed": dict(reasons)}
    return WindowResult(tables, metrics, plan.reason)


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
    from_activations, from_windows = result.tables["pairs"].cast(schema), windows.tables["pairs"].cast(schema)
    from_activations = _without_pairs(
        from_activations, _without_pairs(_estimated(from_windows), _estimated(from_activations))
    )
    pairs = pa.concat_tables([from_activations, _without_pairs(from_windows, from_activations)]).unify_dictionaries()
    return replace(
        result,
        tables={**result.tables, "pairs": pairs},
        details={**details, "window_pairs": _without_pairs(details["window_pairs"], from_activations)},
        metrics={**metrics, "pairs": dict(Counter(pairs["status"].cast(pa.string()).to_pylist()))},
    )


def _describe_changes(
    con: DuckDBPyConnection,
    cluster: str,
    period: Period,
    before: Mapping[str, Any],
    current: Mapping[str, Any],
    config: TrainingConfig,
) -> str:
    """Describe the changes to the windows since the last fit, or return "" if they do not justify a new one."""
    n_written, oldest = window_queries.count_changes(con, cluster, period, from_micros(before["last_written"]))
    n_changed = max(n_written, abs(current["rows"] - before["rows"]))
    if oldest is None:
        is_same = all(before[name] == current[name] for name in ("rows", "since", "until"))
        return "" if is_same else "the period of the windows changed"
    if oldest < from_micros(before["until"]) - _MAX_REWRITE_AGE:
        return f"{n_written:,} windows were written, some for periods that were already trained"
    is_due = from_micros(current["fitted_at"]) - from_micros(before["fitted_at"]) >= config.full_fit_interval
    if is_due or current["rows"] <= _MAX_SMALL_HISTORY or n_changed >= _MIN_CHANGED_SHARE * current["rows"]:
        return f"newer history: {n_written:,} more windows"
    return ""


def _estimated(pairs: pa.Table) -> pa.Table:
    return pairs.filter(pc.not_equal(pairs["status"].cast(pa.string()), "unknown"))


def _without_pairs(rows: pa.Table, others: pa.Table) -> pa.Table:
    """Return the rows whose victim and aggressor do not occur together in `others`."""

    def keys(table: pa.Table) -> pa.ChunkedArray:
        victim, aggressor = (table[role].cast(pa.string()) for role in ("victim", "aggressor"))
        return pc.binary_join_element_wise(victim, aggressor, "\n")

    return rows.filter(pc.invert(pc.is_in(keys(rows), keys(others).combine_chunks())))
