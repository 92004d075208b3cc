"""Incremental training: add new activations to a training state and classify all pairs again.

Complete partitions are committed to the state. The open partitions after them are recomputed by every increment
and only affect that increment's model. Profiles, latencies and predictions stay those of the last full fit, with rows
added for new functions and nodes.

The update is only accurate near each victim's linearization point. A few victims that have moved away get new points.
If many have, or if much of the new data cannot be used, the increment raises `FullFitRequired`.
"""

import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from featurestore.array_types import OPEN_END, Ids, Ints
from featurestore.arrow_conversion import to_codes
from featurestore.functions.estimator import InterferenceModel
from featurestore.functions.features.activation_arrays import Activations
from featurestore.functions.incremental import solve
from featurestore.functions.incremental.training_state import PackedStats, TrainingState
from featurestore.functions.types import SparseFit
from featurestore.numeric.linalg import single_threaded_blas
from featurestore.profiles import function_profiles
from featurestore.training.engines import output_tables
from featurestore.training.engines.base import TrainingData, TrainingOptions, TrainingResult
from featurestore.training.engines.cluster_traits import (
    add_related,
    estimate_full_nodes,
    related_codes,
    select_executions,
)
from featurestore.training.engines.preparation import prepare_data
from featurestore.training.engines.result_assembly import Coverage, build_result, count_metrics
from featurestore.training.engines.state_compatibility import declarations_digest
from featurestore.training.engines.time_partitions import (
    HOUR,
    MAX_INCREMENT_ROWS,
    PartitionSummary,
    partition_edges,
    partition_mask,
    summarize_partitions,
)

#: A victim has moved if a log slowdown factor differs from its linearization point by this much, beyond noise.
_MAX_POINT_SHIFT = 0.25
#: A victim has also moved if its baseline drifted by this many standard deviations of the daily level.
_MAX_DRIFT = 4.0
#: A full fit is needed if the moved victims have this share of all training rows.
_MAX_SHIFTED_SHARE = 0.05
#: A full fit is needed if the number of training rows has grown by this factor since the last one.
_MAX_GROWTH = 1.5
#: A full fit is needed if the unusable new rows reach both this share and this count.
_MAX_UNUSABLE_SHARE, _MIN_UNUSABLE_ROWS = 0.05, 50
#: The conditions above are ignored for this long after a full fit, except for unusable rows in a backfill.
_MIN_REFIT_INTERVAL = HOUR
#: Metrics that only a full fit computes. Increments copy them.
_INHERITED_METRICS = ("class_limits", "classes", "disagreements", "distance")


class FullFitRequired(Exception):
    """The training state cannot be updated incrementally. The message gives the reason."""


@dataclass(frozen=True, slots=True)
class PreviousModel:
    """The tables and metrics of the newest model, which incremental training extends."""

    tables: Mapping[str, pa.Table]
    metrics: Mapping[str, Any]

    @property
    def coverage(self) -> Coverage:
        """How many activations the model was trained on, and when the last one ended."""
        return Coverage.from_metrics(self.metrics)


def fit_increment(
    data: TrainingData, options: TrainingOptions, training_state: TrainingState, previous: PreviousModel
) -> TrainingResult:
    """Update a training state with new activations and return the resulting model.

    Args:
        data: The activations that ended since the training state, their co-runners, and at least the last hour.
        options: Training options.
        training_state: The training state to continue from.
        previous: The newest model.

    Returns:
        The result, whose training state is None if no partition was committed.

    Raises:
        FullFitRequired: If an incremental update would be inaccurate.
    """
    header = training_state.header
    _check_declarations(data, training_state)
    prepared = prepare_data(data, options, header)
    activations = prepared.activations
    traits = add_related(header.traits, select_executions(activations), activations.functions, data)
    training_state = replace(training_state, header=replace(header, traits=traits))
    new_ends = activations.end[partition_mask(activations, data.since, OPEN_END)]
    complete, incomplete = _split_partitions(new_ends, data, MAX_INCREMENT_ROWS)

    last_end = int(new_ends.max(initial=previous.coverage.last_end))
    coverage = Coverage(rows=round(header.rows) + len(new_ends), last_end=last_end)
    has_new_rows = coverage != previous.coverage
    may_refit = has_new_rows and data.until - header.fitted_at >= _MIN_REFIT_INTERVAL
    if may_refit:
        _check_growth(coverage.rows, training_state)

    with single_threaded_blas():
        model = _restore_model(training_state, previous, activations, options)
        committed = _update(model, _summarize(activations, complete, data, options, training_state))
        new_state = _advance(training_state, committed, model, activations)
        tables = _extend_tables(activations, data, previous)
        if has_new_rows:
            uncommitted = _update(model, _summarize(activations, incomplete, data, options, training_state))
            if may_refit:
                _check_unusable_rows([*committed, *uncommitted], training_state)
                _check_moved_victims(model.fits_, activations, training_state)
            first_start = header.since if coverage.rows else None
            metrics = {
                **{name: previous.metrics[name] for name in _INHERITED_METRICS if name in previous.metrics},
                **coverage.to_metrics(),
                "calibration": dict(model.calibration_),
                "functions": len(pc.unique(tables["functions"]["function"].cast(pa.string()))),
            }
            result = build_result(prepared, model, (first_start, coverage.last_end), tables, metrics, traits)
        else:
            pairs = previous.tables["pairs"]
            full_nodes = estimate_full_nodes(traits, tables["concurrency"], tables["latencies"])
            metrics = {**previous.metrics, **count_metrics(prepared, pairs), "full_nodes": full_nodes}
            result = TrainingResult(
                {"pairs": pairs, **tables}, prepared.resource_usage, prepared.attribution, metrics
            )

    concurrency_changed = _concurrency_rows(tables["concurrency"]) != _concurrency_rows(
        previous.tables["concurrency"]
    )
    return replace(result, changed=has_new_rows or bool(committed) or concurrency_changed, training_state=new_state)


def commit_chunk(
    data: TrainingData, options: TrainingOptions, training_state: TrainingState, previous: PreviousModel
) -> TrainingResult:
    """Add one chunk of a long history to the training state, without producing a new model.

    Only complete partitions, which are periods that expect no more late data, are added.

    The arguments are those of `fit_increment`.

    Raises:
        FullFitRequired: If the declarations changed or too many rows cannot be used.
    """
    _check_declarations(data, training_state)
    prepared = prepare_data(data, options, training_state.header)
    activations = prepared.activations
    new_ends = activations.end[partition_mask(activations, data.since, OPEN_END)]
    complete, _ = _split_partitions(new_ends, data, options.max_partition_rows)
    if (
        not complete and data.since < data.complete_until
    ):  # too few training rows for a boundary, but a chunk must advance
        complete = [(data.since, data.complete_until)]
    with single_threaded_blas():
        model = _restore_model(training_state, previous, activations, options)
        committed = _update(model, _summarize(activations, complete, data, options, training_state))
        _check_unusable_rows(committed, training_state)
        new_state = _advance(training_state, committed, model, activations)
    metrics = {**previous.metrics, **count_metrics(prepared, previous.tables["pairs"])}
    return TrainingResult(
        previous.tables, prepared.resource_usage, prepared.attribution, metrics, new_state, changed=False
    )


def _split_partitions(
    ends: Ints, data: TrainingData, max_rows: int
) -> tuple[list[tuple[int, int]], list[tuple[int, int]]]:
    """Divide the time range of new activations into periods, and return the complete and the incomplete ones.

    Each period is a (start, end) pair. It is complete if no more late activation records are expected for it.
    """
    intervals = list(pairwise(partition_edges(ends, data.since, data.until, max_rows)))
    n_complete = sum(until <= data.complete_until for _, until in intervals)
    return intervals[:n_complete], intervals[n_complete:]


def _summarize(
    activations: Activations,
    intervals: Sequence[tuple[int, int]],
    data: TrainingData,
    options: TrainingOptions,
    training_state: TrainingState,
) -> Iterator[PartitionSummary]:
    open_ended = [(since, until if until < data.until else OPEN_END) for since, until in intervals]
    return summarize_partitions(activations, open_ended, training_state.points, options)


def _restore_model(
    training_state: TrainingState, previous: PreviousModel, activations: Activations, options: TrainingOptions
) -> InterferenceModel:
    return InterferenceModel.from_state(
        training_state,
        options.estimation,
        memory=options.memory,
        n_functions=len(activations.functions),
        calibration=previous.metrics.get("calibration", {}),
        related=related_codes(training_state.header.traits, activations.functions),
    )


def _update(model: InterferenceModel, summaries: Iterable[PartitionSummary]) -> list[PartitionSummary]:
    """Update the model with the regression statistics of each time period in turn, and return them as a list."""
    applied = []
    for summary in summaries:
        model.partial_fit(summary.partition)
        applied.append(summary)
    return applied


def _advance(
    training_state: TrainingState,
    committed: Sequence[PartitionSummary],
    model: InterferenceModel,
    activations: Activations,
) -> TrainingState | None:
    """Return a new training state that includes the completed time periods, or None if there are none.

    If a function's estimated slowdowns or baseline duration changed a lot, its current estimates become the reference
    for later incremental updates.
    """
    if not committed:
        return None
    partitions = [summary.partition for summary in committed]
    reasons = _find_moved_victims(model.fits_, activations, training_state)
    moved = [fit for fit in model.fits_ if fit.victim in reasons]
    old_points = {fit.victim: training_state.points[fit.victim] for fit in moved}
    new_points = {fit.victim: solve.move_point(fit, old_points[fit.victim]) for fit in moved}
    new_drift = {activations.functions[fit.victim].as_py(): fit.drift for fit in moved if np.isfinite(fit.drift)}
    header = replace(
        training_state.header,
        drift={**training_state.header.drift, **new_drift},
        committed_until=partitions[-1].until,
        rows=training_state.header.rows + sum(partition.rows for partition in partitions),
        names=tuple(activations.functions.to_pylist()),
        node_types=tuple(activations.node_types.to_pylist()),
    )
    return replace(
        training_state,
        header=header,
        points={**training_state.points, **new_points},
        current=PackedStats.pack(model.stats_),
        partitions=partitions,
        previous_points={header.committed_until: old_points} if moved else {},
    )


def _check_declarations(data: TrainingData, training_state: TrainingState) -> None:
    if declarations_digest(data) != training_state.header.declarations_digest:
        raise FullFitRequired("declared profiles or workflows changed")


def _check_growth(n_rows: int, training_state: TrainingState) -> None:
    header = training_state.header
    at_full_fit, now = header.full_fit_rows + header.carried_over_rows, n_rows + header.carried_over_rows
    if now >= _MAX_GROWTH * max(at_full_fit, 1):
        raise FullFitRequired(f"training data grew from {at_full_fit:,.0f} to {now:,.0f} activations")


def _check_unusable_rows(summaries: Sequence[PartitionSummary], training_state: TrainingState) -> None:
    limit = max(_MIN_UNUSABLE_ROWS, _MAX_UNUSABLE_SHARE * sum(summary.partition.rows for summary in summaries))
    if sum(summary.unknown_type_rows for summary in summaries) >= limit:
        raise FullFitRequired("many new activations ran on a node type that the last full fit did not cover")
    # Another full fit would not help a function that was already there and still has its nodes to itself.
    n_old_functions = len(training_state.header.names)
    isolated = sum(
        rows for summary in summaries for victim, rows in summary.isolated_rows.items() if victim < n_old_functions
    )
    if sum(summary.unfitted_rows for summary in summaries) - isolated >= limit:
        raise FullFitRequired("many new activations belong to functions that the last full fit did not cover")


def _check_moved_victims(fits: Sequence[SparseFit], activations: Activations, training_state: TrainingState) -> None:
    reasons = _find_moved_victims(fits, activations, training_state)
    moved_rows = sum(fit.rows for fit in fits if fit.victim in reasons)
    if reasons and moved_rows >= _MAX_SHIFTED_SHARE * sum(fit.rows for fit in fits):
        raise FullFitRequired(next(iter(reasons.values())))


def _find_moved_victims(
    fits: Sequence[SparseFit], activations: Activations, training_state: TrainingState
) -> dict[int, str]:
    """Find the functions whose estimates have changed too much for incremental updates to stay accurate.

    Return a description of the change, by function code.
    """
    reasons = {}
    for fit in fits:
        if fit.victim not in training_state.points:
            continue
        name = activations.functions[fit.victim].as_py()
        shift = solve.distance_from_point(fit, training_state.points[fit.victim])
        drift = fit.drift - training_state.header.drift.get(name, 0.0)
        if shift > _MAX_POINT_SHIFT:
            percent = 100 * math.expm1(shift)
            reasons[fit.victim] = f"{name}: a slowdown moved by {percent:.0f} % from its linearization point"
        elif abs(drift) > _MAX_DRIFT:
            reasons[fit.victim] = f"{name}: the baseline duration drifted by {drift:.1f} standard deviations"
    return reasons


def _extend_tables(activations: Activations, data: TrainingData, previous: PreviousModel) -> dict[str, pa.Table]:
    """Extend the previous model's lookup tables after an incremental update, and return them by name.

    The tables of resource usage and of latency get rows for new functions and nodes. The table of latency by set of
    co-located functions is reused, and the table of running activations per node is recomputed.
    """
    new_activations = select_new_placements(activations, previous.tables["latencies"])
    latencies = output_tables.build_latency_table(new_activations)
    functions, _ = output_tables.build_function_table(
        activations.functions.to_pylist(),
        activations.node_types.to_pylist(),
        output_tables.compute_function_stats(new_activations),
        function_profiles.empty_profiles(),
        data.declared.slice(0, 0),
        {},
    )
    return {
        "functions": _append_new_rows(previous.tables["functions"], functions, ("function", "node_type")),
        "latencies": _append_new_rows(previous.tables["latencies"], latencies, ("function", "node_type", "node")),
        "co_runner_sets": previous.tables["co_runner_sets"],
        "concurrency": output_tables.build_concurrency_table(activations, data.until, data.placements),
    }


def select_new_placements(activations: Activations, latencies: pa.Table) -> Activations:
    """Return the activations that ran on a node for which their function has no latency statistics yet.

    Activations are matched to the rows of `latencies` by function, node type and node.
    """

    def combine(function: Ids, node_type: Ids, node: Ids) -> Ints:
        function_and_type = function.astype(np.int64) * (len(activations.node_types) + 1) + node_type + 1
        keys: Ints = function_and_type * (len(activations.nodes) + 1) + node + 1
        return keys

    function, node = (
        to_codes(latencies["function"], activations.functions),
        to_codes(latencies["node"], activations.nodes),
    )
    node_type = to_codes(latencies["node_type"], activations.node_types)
    untyped = pc.equal(latencies["node_type"].cast(pa.string()), "").to_numpy(zero_copy_only=False)
    existing = combine(function, node_type, node)[(function >= 0) & ((node_type >= 0) | untyped)]
    return activations.take(
        np.flatnonzero(~np.isin(combine(activations.function, activations.node_type, activations.node), existing))
    )


def _append_new_rows(old: pa.Table, new: pa.Table, key_columns: Sequence[str]) -> pa.Table:
    """Append to `old` the rows of `new` whose values in `key_columns` do not occur in `old`."""
    key_schema = pa.schema([(name, pa.string()) for name in key_columns])
    old_keys, new_keys = (table.select(key_schema.names).cast(key_schema) for table in (old, new))
    new_keys = new_keys.append_column("row", pa.array(np.arange(new.num_rows)))
    added = new_keys.join(old_keys, key_schema.names, join_type="left anti")["row"]
    if len(added) == 0:
        return old.cast(new.schema)
    return pa.concat_tables([old.cast(new.schema), new.take(added.sort())]).unify_dictionaries()


def _concurrency_rows(table: pa.Table) -> set[tuple[str, str, float]]:
    return set(zip(*(table[name].to_pylist() for name in ("node", "function", "running")), strict=True))
