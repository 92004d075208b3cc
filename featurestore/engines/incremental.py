"""What is new is folded into the state, and all pairs are decided again; nothing is fitted from the beginning.

Days that can no longer change are folded for good; what came since is reduced at each run anew and folded on top for
this run alone. Profiles, latencies, and the predictions of pairs seen little are those of the last full fit, with
functions added that are new since; an increment that finds that the full fit no longer holds says why. Where that is
so of few victims, days to come are reduced at the points to which these moved: of a thousand there is always one.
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
from featurestore.arrow import to_codes
from featurestore.engines import output_tables
from featurestore.engines.base import (
    Estimates,
    PreparedData,
    TrainingData,
    TrainingOptions,
    TrainingResult,
    build_result,
    count_metrics,
    declarations_digest,
    prepare_data,
)
from featurestore.engines.partitions import (
    HOUR,
    MAX_INCREMENT_ROWS,
    PartitionSummary,
    map_ordered,
    partition_edges,
    partition_mask,
    summarize_partitions,
)
from featurestore.features import profiles
from featurestore.features.activations import Activations
from featurestore.model.incremental import solve
from featurestore.model.incremental.checkpoint import (
    Checkpoint,
    PackedStats,
    PartitionStats,
    StatsByVictim,
    apply_partitions,
)
from featurestore.model.types import SparseFit
from featurestore.numeric.linalg import single_threaded_blas

#: A victim has left its point when the log of some stretched time moved so far from it, beyond chance.
_MAX_POINT_SHIFT = 0.25
#: Or when so many standard deviations of a usual day's level lie between now and then.
_MAX_DRIFT = 4.0
#: A full fit is made when victims of so large a share of all evidence have.
_MAX_SHIFTED_SHARE = 0.05
#: And when there is so many times the evidence that it had.
_MAX_GROWTH = 1.5
#: And when so large a share of the new runs cannot take part, of at least so many.
_MAX_UNUSABLE_SHARE, _MIN_UNUSABLE_ROWS = 0.05, 50
#: What a model's metrics say of profiles and of the full fit, which increments take over.
_INHERITED_METRICS = ("class_limits", "classes", "disagreements", "distance")
#: But for such reasons not within so long (microseconds) of the last one.
_MIN_REFIT_INTERVAL = HOUR


@dataclass(frozen=True, slots=True)
class PreviousModel:
    """What the newest model says: its *tables*, and its *metrics*."""

    tables: Mapping[str, pa.Table]
    metrics: Mapping[str, Any]


def fit_increment(
    inputs: TrainingData,
    options: TrainingOptions,
    state: Checkpoint,
    carried: PreviousModel,
    *,
    passing: bool = False,
) -> TrainingResult | str:
    """Fold what ended at ``state.head.closed`` (``inputs.since``) or later into *state*; or return, in words, why a
    full fit is needed.

    *inputs* hold all runs that ended then or later, those that ran beside them, and at least the last hour. The state
    of the answer is None where no further day could be folded for good. *passing* folds what is settled alone and
    decides nothing, also not whether the full fit holds, unless runs cannot take part: more is to come.
    """
    if declarations_digest(inputs) != state.header.outside:
        return "declared profiles or workflows changed"
    whole = prepare_data(inputs, options, state.header.names, state.header.node_types)
    ready = whole.without_holdout
    runs = ready.runs
    own = partition_mask(runs, inputs.since, OPEN_END)
    most = options.max_partition_rows if passing else MAX_INCREMENT_ROWS
    cuts = list(pairwise(partition_edges(runs.end[own], inputs.since, inputs.until, most)))
    closing = [cut for cut in cuts if cut[1] <= inputs.settled]
    if passing and not closing and inputs.since < inputs.settled:  # parts are cut by what is stored, evidence or not
        closing = [(inputs.since, inputs.settled)]
    seen = [round(state.header.rows) + int(own.sum()), int(runs.end[own].max(initial=carried.metrics["seen"][1]))]
    news = seen != carried.metrics["seen"]
    may_refit = news and not passing and inputs.until - state.header.made >= _MIN_REFIT_INTERVAL
    if may_refit and (reason := _grown(seen[0], state)):  # a count tells it: no day is reduced for nothing
        return reason
    with single_threaded_blas():
        days, current = list[PartitionSummary](), state.current
        for day in _days(ready, closing, inputs, options, state):
            current = apply_partitions(current, [day.stats], options.memory)
            days.append(day)
        done = [day.stats for day in days]
        if news and not passing:
            days += _days(ready, cuts[len(closing) :], inputs, options, state)
        if passing:
            if reason := _left_out(days, state):
                return reason
            metrics = {**carried.metrics, **count_metrics(ready, carried.tables["pairs"])}
            passed = _advanced(state, done, current, runs, options) if done else None
            return TrainingResult(
                carried.tables, ready.resource_usage, ready.attribution, metrics, passed, changed=False
            )
        tables = _tables(whole, inputs, carried)
        if news:
            final = apply_partitions(current, [day.stats for day in days[len(closing) :]], options.memory)
            fits = _fits(range(len(runs.functions)), final, state, len(runs.functions), options)
            if may_refit and (reason := _left_out(days, state) or _moved(fits, runs, state)):
                return reason
            known = Estimates(
                fits,
                state.predictions,  # of functions that are new nothing is predicted
                state.header.since if seen[0] else None,
                seen[1],
                carried.metrics.get("calibration", {}),
            )
            same = {name: carried.metrics[name] for name in _INHERITED_METRICS if name in carried.metrics}
            more = {**same, "seen": seen, "evidence": seen[0]}
            found = build_result(ready, known, options, tables, {**more, "functions": len(_names(tables))})
        else:
            pairs = carried.tables["pairs"]
            metrics = {**carried.metrics, **count_metrics(ready, pairs)}
            found = TrainingResult({"pairs": pairs, **tables}, ready.resource_usage, ready.attribution, metrics)
        advanced = _advanced(state, done, current, runs, options) if done else None
    changed = news or bool(done) or _rows(found.tables["busyness"]) != _rows(carried.tables["busyness"])
    return replace(found, changed=changed, checkpoint=advanced)


def _days(
    ready: PreparedData,
    cuts: Sequence[tuple[int, int]],
    inputs: TrainingData,
    options: TrainingOptions,
    state: Checkpoint,
) -> Iterator[PartitionSummary]:
    open_ended = [(since, until if until < inputs.until else OPEN_END) for since, until in cuts]
    return summarize_partitions(ready.runs, open_ended, state.points, options)


def _fits(
    victims: Iterable[int], states: StatsByVictim, state: Checkpoint, functions: int, options: TrainingOptions
) -> list[SparseFit]:
    """Return what *states* say of *victims*, in order."""

    def told(victim: int) -> SparseFit:
        if victim in states and victim in state.points:
            return solve.solve_stats(states[victim], state.points[victim], functions, options.estimation)
        return solve.empty_fit(victim, functions)

    return list(map_ordered(told, iter(victims), options.threads))


def _advanced(
    state: Checkpoint,
    done: Sequence[PartitionStats],
    current: StatsByVictim,
    runs: Activations,
    options: TrainingOptions,
) -> Checkpoint:
    """Return the state *current* after the steps *done*. Victims that left their points have new ones from there on,
    and a level that they drifted to is the one from which they may drift."""
    fits = _fits(current, current, state, len(runs.functions), options)
    left = _left(fits, runs, state)
    known = {fit.victim: fit for fit in fits if fit.victim in left}
    points = {each: solve.move_point(known[each], state.points[each]) for each in left}
    drift = {runs.functions[each].as_py(): known[each].drift for each in left if np.isfinite(known[each].drift)}
    head = replace(
        state.header,
        drift={**state.header.drift, **drift},
        closed=done[-1].until,
        rows=state.header.rows + sum(step.rows for step in done),
        names=tuple(runs.functions.to_pylist()),
        node_types=tuple(runs.node_types.to_pylist()),
    )
    former = {head.closed: {each: state.points[each] for each in left}} if left else {}
    points = {**state.points, **points}
    return replace(
        state, header=head, points=points, current=PackedStats.pack(current), partitions=done, previous_points=former
    )


def _grown(rows: int, state: Checkpoint) -> str:
    """Return why so many *rows* of evidence ask for a full fit, "" where they do not."""
    fitted, known = state.header.fitted + state.header.past, rows + state.header.past
    if known >= _MAX_GROWTH * max(fitted, 1):
        return f"evidence grew from {fitted:,.0f} to {known:,.0f} activations"
    return ""


def _moved(fits: Sequence[SparseFit], runs: Activations, state: Checkpoint) -> str:
    """Return why victims that left their points ask for a full fit, "" where they are too few."""
    left = _left(fits, runs, state)
    if left and sum(fit.rows for fit in fits if fit.victim in left) >= _MAX_SHIFTED_SHARE * sum(
        fit.rows for fit in fits
    ):
        return next(iter(left.values()))
    return ""


def _left_out(days: Sequence[PartitionSummary], state: Checkpoint) -> str:
    """Return why too many runs of *days* cannot take part, "" where they can."""
    recent = sum(day.stats.rows for day in days)
    least = max(_MIN_UNUSABLE_ROWS, _MAX_UNUSABLE_SHARE * recent)
    if sum(day.unknown_type_rows for day in days) >= least:
        return "a node type that the last full fit did not know"
    # A known function that has its nodes to itself would get no point from another fit, however often it is made.
    alone = sum(
        runs for day in days for victim, runs in day.isolated_rows.items() if victim < len(state.header.names)
    )
    if sum(day.unfitted_rows for day in days) - alone >= least:
        return "functions that the last full fit did not know run often"
    return ""


def _left(fits: Sequence[SparseFit], runs: Activations, state: Checkpoint) -> dict[int, str]:
    """Return the victims that have left their points, each with how far in words."""
    found = {}
    for fit in fits:
        if fit.victim not in state.points:
            continue
        name, by = runs.functions[fit.victim].as_py(), solve.distance_from_point(fit, state.points[fit.victim])
        if by > _MAX_POINT_SHIFT:
            found[fit.victim] = f"{name}: a slowdown moved by {math.expm1(by):.0%} from where it was linearised"
        elif abs(drift := fit.drift - state.header.drift.get(name, 0.0)) > _MAX_DRIFT:
            found[fit.victim] = f"{name}: drifted by {drift:.1f} standard deviations of a usual day's level"
    return found


def _tables(ready: PreparedData, inputs: TrainingData, carried: PreviousModel) -> dict[str, pa.Table]:
    """Return the tables beside the pairs: as they were, with what is new by function, node type and node."""
    runs = ready.runs
    untold = select_new_placements(runs, carried.tables["latencies"])
    latencies = output_tables.build_latency_table(untold)
    functions, _ = output_tables.build_function_table(
        runs.functions.to_pylist(),
        runs.node_types.to_pylist(),
        output_tables.compute_function_stats(untold),
        profiles.empty_profiles(),
        inputs.declared.slice(0, 0),
        {},
    )
    return {
        "functions": _joined(carried.tables["functions"], functions, ("function", "node_type")),
        "latencies": _joined(carried.tables["latencies"], latencies, ("function", "node_type", "node")),
        "company": carried.tables["company"],
        "busyness": output_tables.build_concurrency_table(runs, inputs.until, inputs.placements),
    }


def select_new_placements(runs: Activations, known: pa.Table) -> Activations:
    """Return the runs of those functions, by node type and node, that the *known* latencies do not tell of: all that
    rows which are new are made of."""

    def key(function: Ids, kind: Ids, node: Ids) -> Ints:
        type_of = function.astype(np.int64) * (len(runs.node_types) + 1) + kind + 1
        found: Ints = type_of * (len(runs.nodes) + 1) + node + 1
        return found

    function, node = to_codes(known["function"], runs.functions), to_codes(known["node"], runs.nodes)
    kind = to_codes(known["node_type"], runs.node_types)
    unnamed = pc.equal(known["node_type"].cast(pa.string()), "").to_numpy(zero_copy_only=False)
    told = key(function, kind, node)[(function >= 0) & ((kind >= 0) | unnamed)]
    return runs.take(np.flatnonzero(~np.isin(key(runs.function, runs.node_type, runs.node), told)))


def _joined(known: pa.Table, found: pa.Table, by: Sequence[str]) -> pa.Table:
    """Return the rows *known*, and those *found* whose key is not among them."""
    plain = [pa.field(name, pa.string()) for name in by]
    keys = known.select(list(by)).cast(pa.schema(plain))
    fresh = found.append_column("row", pa.array(np.arange(found.num_rows)))
    for field in plain:
        fresh = fresh.set_column(fresh.schema.get_field_index(field.name), field, fresh[field.name].cast(pa.string()))
    new = fresh.join(keys, list(by), join_type="left anti")["row"]
    if len(new) == 0:
        return known.cast(found.schema)
    return pa.concat_tables([known.cast(found.schema), found.take(new.sort())]).unify_dictionaries()


def _rows(busyness: pa.Table) -> set[tuple[str, str, float]]:
    columns = (busyness[name].to_pylist() for name in ("node", "function", "running"))
    return set(zip(*columns, strict=True))


def _names(tables: Mapping[str, pa.Table]) -> list[str]:
    names: list[str] = pc.unique(tables["functions"]["function"].cast(pa.string())).to_pylist()
    return names
