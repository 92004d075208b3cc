"""The last stage of a full fit, shared by all engines: build the training state and the model's tables.

The input is small, a few rows per function, node or pair. The engine has already done all per-activation work.
"""

from collections.abc import Callable, Mapping, Sequence, Set
from dataclasses import dataclass, replace

import numpy as np
import pyarrow as pa

from featurestore.array_types import Floats, Mask
from featurestore.arrow_conversion import to_codes
from featurestore.functions.estimator import InterferenceModel
from featurestore.functions.incremental import solve
from featurestore.functions.incremental.training_state import ClusterTraits, StateHeader, TrainingState
from featurestore.functions.types import PER_AGGRESSOR_DEFAULTS, SparseFit
from featurestore.profiles import classifier, function_profiles
from featurestore.training.engines import output_tables
from featurestore.training.engines.base import TrainingData, TrainingOptions, TrainingResult
from featurestore.training.engines.cluster_traits import related_codes
from featurestore.training.engines.preparation import PreparedData
from featurestore.training.engines.result_assembly import Coverage, build_result
from featurestore.training.engines.state_carry_over import CarriedOverStats, InitialState, build_initial_state
from featurestore.training.engines.state_compatibility import declarations_digest, hyperparameter_fingerprint
from featurestore.training.engines.victim_fitting import ShardedPartitions


@dataclass(frozen=True, slots=True)
class FullFitOutput:
    """The regression results, resource profiles and tables that an engine computes from the training period.

    Attributes:
        fits: One fit per function, in code order.
        partitions: Statistics of the period's partitions at the fitted points.
        multi_version: Victims that ran in several versions.
        profiles: Measured resource profiles.
        classifier_features: Features for classifying functions without a measured profile.
        function_stats: Activation counts and latency quantiles by function and node type.
        get_tables: Returns the latency, co-runner and concurrency tables, waiting for them if necessary.
        comparisons: Diagnostic tables that compare the fits with naive estimates.
        n_functions: Number of functions that have activations.
        n_exposures: Number of (activation, co-running function) entries.
        first_start: Start of the first training row in epoch microseconds, or None without training rows.
        last_end: End of the last training row, likewise.
        traits: The cluster's traits.
    """

    fits: Sequence[SparseFit]
    partitions: ShardedPartitions
    multi_version: Set[int]
    profiles: function_profiles.Profiles
    classifier_features: Floats
    function_stats: output_tables.FunctionStats
    get_tables: Callable[[], Mapping[str, pa.Table]]
    comparisons: Mapping[str, pa.Table]
    n_functions: int
    n_exposures: int
    first_start: int | None
    last_end: int | None
    traits: ClusterTraits


def finalize_full_fit(
    output: FullFitOutput,
    prepared: PreparedData,
    data: TrainingData,
    options: TrainingOptions,
    carried: CarriedOverStats,
    previous: TrainingState | None,
) -> TrainingResult:
    """Turn an engine's regression results into the finished model and its training state.

    This predicts the function pairs that never ran together, decides which pairs interfere, and rates each function's
    resource usage.

    Only names and counts are read from `prepared`, and only declarations and time bounds from `data`. An engine can
    therefore leave the large tables empty.
    """
    names, type_names = prepared.activations.functions.to_pylist(), prepared.activations.node_types.to_pylist()
    initial = build_initial_state(
        output.fits, output.partitions, output.multi_version, carried, data.complete_until, options
    )
    training_state = _build_state(initial, output, prepared, data, options, carried, previous)
    profile = _profile_matrix(names, output.profiles, data.declared)
    predictable = _predictable_functions(names, output.function_stats, initial.fits, profile, options)
    related = related_codes(output.traits, prepared.activations.functions)
    model = InterferenceModel.from_fits(initial.fits, options.estimation, related)
    model.fit_prior(profile, predictable).calibrate(output.fits)
    limits = function_profiles.fit_level_thresholds(output.profiles.share[output.profiles.node_type < 0])
    classification = classifier.classify_unmeasured(output.classifier_features, output.profiles, limits, output.fits)
    declared_levels = function_profiles.read_declared_levels(data.workflows, names)
    functions, _ = output_tables.build_function_table(
        names,
        type_names,
        output.function_stats,
        output.profiles,
        data.declared,
        declared_levels,
        classification.predicted,
    )
    training_state = replace(training_state, predictions=model.prior_)
    metrics = {
        "functions": output.n_functions,
        **Coverage(initial.rows, output.last_end or 0).to_metrics(),
        "calibration": dict(model.calibration_),
        "exposures": output.n_exposures,
        "class_limits": {
            name: [float(limit) for limit in limits[r]] for r, name in enumerate(function_profiles.RESOURCES)
        },
        "classes": {name: dict(score) for name, score in classification.scores.items()},
        "disagreements": function_profiles.find_declared_mismatches(
            prepared.activations.functions, output.profiles, limits, declared_levels
        ),
        "distance": {**initial.distance, **_distance_from_previous(previous, initial, training_state)},
    }
    first = training_state.header.since if carried.stats or output.last_end is not None else None
    tables = {"functions": functions, **output.get_tables()}
    result = build_result(prepared, model, (first, output.last_end), tables, metrics, output.traits)
    return replace(result, training_state=training_state, details={**result.details, **output.comparisons})


def _predictable_functions(
    names: Sequence[str],
    function_stats: output_tables.FunctionStats,
    fits: Sequence[SparseFit],
    profile: Floats,
    options: TrainingOptions,
) -> Mask:
    """Return a mask of the functions for which interference can be predicted.

    A function needs a resource profile or at least `min_rows` activations.
    """
    n_activations = np.array(
        [function_stats[name, ""][0] if (name, "") in function_stats else 0 for name in names], np.int64
    )
    fitted = np.array([fit.rows for fit in fits])
    mask: Mask = np.isfinite(profile).any(axis=1) | (np.maximum(n_activations, fitted) >= options.estimation.min_rows)
    return mask


def _build_state(
    initial: InitialState,
    output: FullFitOutput,
    prepared: PreparedData,
    data: TrainingData,
    options: TrainingOptions,
    carried: CarriedOverStats,
    previous: TrainingState | None,
) -> TrainingState:
    activations = prepared.activations
    since = output.first_start if output.first_start is not None else carried.since
    header = StateHeader(
        model=options.model,
        fitted_at=data.until,
        since=min(since, previous.header.since) if previous is not None and carried.stats else since,
        committed_until=initial.committed_until,
        code_version=options.code_version,
        hyperparameters=hyperparameter_fingerprint(options),
        declarations_digest=declarations_digest(data),
        names=tuple(activations.functions.to_pylist()),
        node_types=tuple(activations.node_types.to_pylist()),
        rows=sum(partition.rows for partition in initial.partitions),
        full_fit_rows=float(initial.rows),
        carried_over_until=carried.since if carried.stats else 0,
        carried_over_rows=carried.rows if carried.stats else 0.0,
        traits=output.traits,
        drift={
            activations.functions[fit.victim].as_py(): fit.drift for fit in initial.fits if np.isfinite(fit.drift)
        },
    )
    return TrainingState(header, initial.points, initial.current, None, initial.partitions, carried.stats)


def _distance_from_previous(
    previous: TrainingState | None, initial: InitialState, training_state: TrainingState
) -> dict[str, float]:
    """Return the largest change of any slowdown estimate since the previous training state, in standard errors."""
    if previous is None:
        return {}
    code_of = {name: code for code, name in enumerate(training_state.header.names)}
    distances = []
    for victim, victim_stats in previous.current.items():
        name = previous.header.names[victim]
        if name not in code_of or victim not in previous.points or victim_stats.information <= 0:
            continue
        old = solve.solve_stats(victim_stats, previous.points[victim], len(previous.header.names))
        new_codes = np.array(
            [code_of.get(previous.header.names[code], -1) for code in old.co_runners.tolist()], np.int64
        )
        order = np.argsort(new_codes)[int((new_codes < 0).sum()) :]
        reordered = {attribute: getattr(old, attribute)[order] for attribute in PER_AGGRESSOR_DEFAULTS}
        gap = solve.standardized_gaps(
            replace(old, co_runners=new_codes[order], **reordered), initial.fits[code_of[name]]
        )
        distances.append(float(gap.max(initial=0.0)))
    return {"before": round(max(distances), 3)} if distances else {}


def _profile_matrix(names: Sequence[str], measured: function_profiles.Profiles, declared: pa.Table) -> Floats:
    """Return each function's CPU, memory, network and disk usage, shape (n_functions, 4).

    A value is measured if possible, otherwise user-declared, and otherwise NaN.
    """
    matrix = np.full((len(names), len(function_profiles.AMOUNTS)), np.nan)
    for row, code in enumerate(to_codes(declared["function"], pa.array(names, pa.string()))):
        if code >= 0:
            for column, name in enumerate(function_profiles.AMOUNTS):
                value = declared[name][row].as_py()
                matrix[code, column] = np.nan if value is None else value
    all_types = measured.node_type < 0
    medians = measured.p50[all_types]
    rows = measured.function[all_types]
    matrix[rows] = np.where(np.isfinite(medians), medians, matrix[rows])
    return matrix
