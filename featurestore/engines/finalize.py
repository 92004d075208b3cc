"""The end of a full fit, the same for every engine: from what victims, nodes and functions said to a candidate model.

What comes in here is small: a few rows a function, a node or a pair. All that needs runs was done where they are.
"""

from collections.abc import Callable, Mapping, Sequence, Set
from dataclasses import dataclass, replace

import numpy as np
import pyarrow as pa

from featurestore.array_types import Floats, Mask
from featurestore.arrow import to_codes
from featurestore.engines import output_tables
from featurestore.engines.base import (
    Estimates,
    PreparedData,
    TrainingData,
    TrainingOptions,
    TrainingResult,
    build_result,
    declarations_digest,
    hyperparameter_fingerprint,
)
from featurestore.engines.carry_over import CarriedPrior, InitialState, build_initial_state
from featurestore.engines.victims import ShardedPartitions
from featurestore.features import classifier, profiles
from featurestore.model.incremental import solve
from featurestore.model.incremental.checkpoint import Checkpoint, CheckpointHeader
from featurestore.model.pairs import classify, posterior
from featurestore.model.types import PER_AGGRESSOR_DEFAULTS, SparseFit


@dataclass(frozen=True, slots=True)
class FullFitOutput:
    """What an engine found in the runs of a window.

    *fits* of all functions in order; *days* reduced at their points, *several* the victims that ran in several
    versions; *measured* profiles; *known* the `unmeasured.facts`, *counted* the `answers.answered`; *tables* waits
    for latencies, company and busyness, *compared* are the details of that name. *ran* functions have runs,
    *exposures* counts pairs of runs and functions that met; *first* and *last* (microseconds) are the start of the
    first and the end of the last run that was fitted, None where there is none.
    """

    fits: Sequence[SparseFit]
    partitions: ShardedPartitions
    multi_version: Set[int]
    profiles: profiles.Profiles
    class_features: Floats
    function_stats: output_tables.FunctionStats
    get_tables: Callable[[], Mapping[str, pa.Table]]
    comparisons: Mapping[str, pa.Table]
    n_functions: int
    n_exposures: int
    first_start: int | None
    last_end: int | None


def finalize_full_fit(
    found: FullFitOutput,
    ready: PreparedData,
    inputs: TrainingData,
    options: TrainingOptions,
    past: CarriedPrior,
    before: Checkpoint | None,
    told: Callable[[Checkpoint], None] = lambda state: None,
) -> TrainingResult:
    """Return the candidate: the state begun, pairs predicted and decided, classes told.

    Of *ready* only names and counts are read, of *inputs* what is declared, and until when. *told* is given the state
    as soon as days are folded, still without predictions.
    """
    names, kinds = ready.runs.functions.to_pylist(), ready.runs.node_types.to_pylist()
    begun = build_initial_state(found.fits, found.partitions, found.multi_version, past, inputs.settled, options)
    state = _build_checkpoint(begun, found, ready, inputs, options, past, before)
    told(state)
    profile = _profile_matrix(names, found.profiles, inputs.declared)
    prior = classify.fit_pair_prior(begun.fits, profile, options.estimation)
    prior = (
        None
        if prior is None
        else prior.restrict_to(_predictable_functions(names, found.function_stats, begun.fits, profile, options))
    )
    limits = profiles.fit_level_thresholds(found.profiles.share[found.profiles.node_type < 0])
    guessed = classifier.classify_unmeasured(found.class_features, found.profiles, limits, found.fits)
    stated = profiles.read_declared_levels(inputs.workflows, names)
    functions, _ = output_tables.build_function_table(
        names, kinds, found.function_stats, found.profiles, inputs.declared, stated, guessed.predicted
    )
    state = replace(state, predictions=prior)
    metrics = {
        "functions": found.n_functions,
        "evidence": begun.rows,
        "seen": [begun.rows, found.last_end or 0],
        "exposures": found.n_exposures,
        "class_limits": {name: [float(limit) for limit in limits[r]] for r, name in enumerate(profiles.RESOURCES)},
        "classes": {name: dict(score) for name, score in guessed.scores.items()},
        "disagreements": profiles.find_declared_mismatches(ready.runs.functions, found.profiles, limits, stated),
        "distance": {**begun.distance, **_distance_from_previous(before, begun, state)},
    }
    first = state.header.since if past.stats or found.last_end is not None else None
    weighed = posterior.fit_posterior(begun.fits, options.estimation, prior)
    kept = classify.measure_calibration(found.fits, options.estimation, prior, weighed)
    known = Estimates(begun.fits, prior, first, found.last_end, kept, weighed)
    learned = build_result(ready, known, options, {"functions": functions, **found.get_tables()}, metrics)
    return replace(learned, checkpoint=state, details={**learned.details, **found.comparisons})


def _predictable_functions(
    names: Sequence[str],
    counted: output_tables.FunctionStats,
    fits: Sequence[SparseFit],
    profile: Floats,
    options: TrainingOptions,
) -> Mask:
    """Return of which functions enough is known to predict anything: those with a profile, or that ran often enough
    to be fitted. What one ran once beside says nothing of it, however little that says of the others."""
    number = np.array([counted[name, ""][0] if (name, "") in counted else 0 for name in names], np.int64)
    fitted = np.array([fit.rows for fit in fits])
    found: Mask = np.isfinite(profile).any(axis=1) | (np.maximum(number, fitted) >= options.estimation.min_rows)
    return found


def _build_checkpoint(
    begun: InitialState,
    found: FullFitOutput,
    ready: PreparedData,
    inputs: TrainingData,
    options: TrainingOptions,
    past: CarriedPrior,
    before: Checkpoint | None,
) -> Checkpoint:
    runs = ready.runs
    since = found.first_start if found.first_start is not None else past.since
    head = CheckpointHeader(
        model=options.model,
        made=inputs.until,
        since=min(since, before.header.since) if before is not None and past.stats else since,
        closed=begun.committed_until,
        code_version=options.code_version,
        basis=hyperparameter_fingerprint(options),
        outside=declarations_digest(inputs),
        names=tuple(runs.functions.to_pylist()),
        node_types=tuple(runs.node_types.to_pylist()),
        rows=sum(step.rows for step in begun.partitions),
        fitted=float(begun.rows),
        aged=past.since if past.stats else 0,
        past=past.rows if past.stats else 0.0,
        drift={runs.functions[fit.victim].as_py(): fit.drift for fit in begun.fits if np.isfinite(fit.drift)},
    )
    return Checkpoint(head, begun.points, begun.current, None, begun.partitions, past.stats)


def _distance_from_previous(before: Checkpoint | None, begun: InitialState, state: Checkpoint) -> dict[str, float]:
    """Return how far the state that was before lies from what is known now, in standard errors (the largest)."""
    if before is None:
        return {}
    place = {name: code for code, name in enumerate(state.header.names)}
    found = []
    for victim, block in before.current.items():
        name = before.header.names[victim]
        if name not in place or victim not in before.points or block.information <= 0:
            continue
        old = solve.solve_stats(block, before.points[victim], len(before.header.names))
        now = np.array([place.get(before.header.names[code], -1) for code in old.met.tolist()], np.int64)
        kept = np.argsort(now)[int((now < 0).sum()) :]
        same = {each: getattr(old, each)[kept] for each in PER_AGGRESSOR_DEFAULTS}
        gap = solve.standardized_gaps(replace(old, met=now[kept], **same), begun.fits[place[name]])
        found.append(float(gap.max(initial=0.0)))
    return {"before": round(max(found), 3)} if found else {}


def _profile_matrix(names: Sequence[str], measured: profiles.Profiles, declared: pa.Table) -> Floats:
    """Return the amounts of each function over all node types (F, 4): measured, else declared, else NaN."""
    found = np.full((len(names), len(profiles.AMOUNTS)), np.nan)
    for row, code in enumerate(to_codes(declared["function"], pa.array(names, pa.string()))):
        if code >= 0:
            for r, name in enumerate(profiles.AMOUNTS):
                value = declared[name][row].as_py()
                found[code, r] = np.nan if value is None else value
    everywhere = measured.node_type < 0
    own = measured.p50[everywhere]
    rows = measured.function[everywhere]
    found[rows] = np.where(np.isfinite(own), own, found[rows])
    return found
