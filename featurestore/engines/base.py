"""What every learning run takes and gives, and the one place where the tables of a candidate model are made."""

import hashlib
import os
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, fields, replace
from functools import partial
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from featurestore.array_types import Mask
from featurestore.arrow import to_mask
from featurestore.engines import output_tables
from featurestore.evaluation import diagnostics
from featurestore.evaluation.holdout import holdout_mask
from featurestore.features import resource_usage
from featurestore.features.activations import Activations, build_activations, sort_by_start
from featurestore.features.attribution import DEFAULT_STEP_US, attribute_activations, summarize_attribution
from featurestore.features.design_matrix import add_pressure_covariates
from featurestore.model.incremental.checkpoint import Checkpoint
from featurestore.model.incremental.update import DEFAULT_MEMORY
from featurestore.model.pairs import calibration
from featurestore.model.pairs.classify import OBSERVED, classify_pairs
from featurestore.model.pairs.posterior import Posterior
from featurestore.model.types import EstimatorOptions, PairPredictions, SparseFit


@dataclass(frozen=True, slots=True)
class TrainingData:
    """Copies of one cluster's history up to *until* (microseconds): the columns of the store's tables.

    Runs that ended at *since* or later are evidence; earlier ones are there as those that ran beside them. What ended
    before *settled* is known for good. *usage* are pods' samples (namespace, name, metric, at, value); *nodes* the
    specifications with their validity.
    """

    activations: pa.Table
    placements: pa.Table
    nodes: pa.Table
    usage: pa.Table
    declared: pa.Table
    workflows: pa.Table
    since: int
    until: int
    settled: int = 0


@dataclass(frozen=True, slots=True)
class TrainingOptions:
    """*model*, *code_version* go into the state that is begun; *skew_us*: tolerated difference between clocks;
    *step_us*: how much time a usage sample speaks of; *use_since_us*: the use of activations that ended before is
    known already (microseconds, None: of none); *threads*: victims fitted at once; *memory*: see `fold.fold`;
    *holdout*: a part of the evidence is set aside (`interference.spared`), which no fit sees; *most*: a block of a
    history that is learned at once ends when it holds so many runs (`folding.cuts`); each costs by its victims."""

    model: str = ""
    code_version: str = ""
    skew_us: int = 1_000_000
    step_us: int = DEFAULT_STEP_US
    use_since_us: int | None = None
    threads: int = min(4, os.cpu_count() or 1)
    memory: float = DEFAULT_MEMORY
    holdout: bool = False
    max_partition_rows: int = 2_000_000
    estimation: EstimatorOptions = field(default_factory=EstimatorOptions)


@dataclass(frozen=True, slots=True)
class TrainingResult:
    """What one run learned, *changed* whether that differs from before.

    *tables* are pairs, functions, latencies, busyness (`featurestore.snapshot.TABLES` less the cluster), *used* what
    activations used (`used.USE`), *attribution* counts by method, *metrics* JSON values for the model's
    record, *state* the state where it is another one than before, *details* those that are new of
    `featurestore.schemas.DETAIL_TABLES`.
    """

    tables: Mapping[str, pa.Table]
    resource_usage: pa.Table
    attribution: Mapping[str, float]
    metrics: Mapping[str, Any]
    checkpoint: Checkpoint | None = None
    changed: bool = True
    details: Mapping[str, pa.Table] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class PreparedData:
    """Inputs as runs: *usage* without what is no number, what was *used*; *composites*, and how many runs were
    *placed* on a node, counted; *aside* [n] marks the runs that are kept from every fit."""

    runs: Activations
    usage: pa.Table
    resource_usage: pa.Table
    attribution: Mapping[str, float]
    activations: int
    composites: int
    placed: int
    holdout_mask: Mask

    @property
    def without_holdout(self) -> "PreparedData":
        """The same with those that are set aside no evidence."""
        return replace(self, runs=replace(self.runs, evidence=self.runs.evidence & ~self.holdout_mask))


def prepare_data(
    inputs: TrainingData,
    options: TrainingOptions,
    functions: Sequence[str] = (),
    node_types: Sequence[str] = (),
    keep: Callable[[pa.Table], pa.Table] = lambda used: used,
) -> PreparedData:
    """Attribute the activations and read them as runs; *functions* and *node_types* come first among the names.

    *keep* is given what they used as soon as that is known, and returns what of it is to stay.
    """
    activations = sort_by_start(inputs.activations)
    usage = inputs.usage.filter(pc.is_finite(inputs.usage["value"]))
    cpu = usage.filter(pc.equal(usage["metric"], "cpu_cores"))
    attributed = attribute_activations(
        activations, inputs.placements, cpu, skew_us=options.skew_us, step_us=options.step_us, threads=options.threads
    )
    with ThreadPoolExecutor(1) as beside:  # most of it holds no lock
        measure = partial(resource_usage.measure_usage, step_us=options.step_us, since_us=options.use_since_us)
        used = beside.submit(lambda: keep(measure(activations, attributed, inputs.placements, usage)))
        runs = build_activations(
            activations, attributed, inputs.nodes, inputs.placements, inputs.until, functions, node_types
        )
        runs = add_pressure_covariates(runs, usage, options.step_us)
        composites = int(to_mask(activations["composite"]).sum())
        apart = holdout_mask(runs) if options.holdout else np.zeros(len(runs), bool)
        placed = int((runs.node >= 0).sum())
    return PreparedData(
        runs, usage, used.result(), summarize_attribution(attributed), len(activations), composites, placed, apart
    )


@dataclass(frozen=True, slots=True)
class Estimates:
    """What a candidate's pairs are decided from: the *fits* of all functions in order, *predictions* or none,
    *first* and *last*, the span of the evidence (microseconds, None: there is none), and the *calibration* measured
    at the last full fit (`pairs.reliability`); *weighed* the fits, where they are weighed already."""

    fits: Sequence[SparseFit]
    predictions: PairPredictions | None
    first_start: int | None
    last_end: int | None
    calibration: Mapping[str, Any] = field(default_factory=dict)
    posterior: Posterior | None = None


def build_result(
    ready: PreparedData,
    known: Estimates,
    options: TrainingOptions,
    tables: Mapping[str, pa.Table],
    metrics: Mapping[str, Any],
) -> TrainingResult:
    """Decide over all pairs and return the candidate: *tables* are those beside the pairs, *metrics* what the way of
    learning adds. Full fits and increments end here."""
    observed = calibration.parse_calibration(known.calibration.get(OBSERVED))
    table = classify_pairs(known.fits, options.estimation, known.predictions, observed, known.posterior)
    runs = ready.runs
    pairs = output_tables.build_pair_table(runs.functions, table, known.first_start, known.last_end)
    return TrainingResult(
        {"pairs": pairs, **tables},
        ready.resource_usage,
        ready.attribution,
        {
            **count_metrics(ready, pairs),
            **fit_metrics(runs, known.fits),
            "calibration": dict(known.calibration),
            **metrics,
        },
        details=diagnostics.build_fit_tables(runs.functions, runs.node_types, known.fits, table),
    )


def count_metrics(ready: PreparedData, pairs: pa.Table) -> dict[str, Any]:
    """Return the metrics of what was read and of how many pairs are known."""
    status = pc.value_counts(pairs["status"].cast(pa.string())).to_pylist()
    return {
        "attribution": dict(ready.attribution),
        "activations": ready.activations,
        "composites": ready.composites,
        "placed": ready.placed,
        "pairs": {row["values"]: row["counts"] for row in status},
    }


def fit_metrics(runs: Activations, fits: Sequence[SparseFit]) -> dict[str, Any]:
    """Return the metrics of the fits: why victims are not fitted, and each victim's drift."""
    unfitted: dict[str, int] = {}
    drift: dict[str, float] = {}
    for fit in fits:
        if fit.reason:
            unfitted[fit.reason] = unfitted.get(fit.reason, 0) + 1
        elif fit.drift == fit.drift:  # not NaN
            drift[runs.functions[fit.victim].as_py()] = round(float(fit.drift), 3)
    return {"unfitted": unfitted, "drift": drift}


def hyperparameter_fingerprint(options: TrainingOptions) -> dict[str, str]:
    """Return in words what the estimation is set to; a state holds for these settings."""
    own = {name: f"{getattr(options, name)}" for name in ("skew_us", "step_us", "memory", "holdout")}
    return {**own, **{each.name: f"{getattr(options.estimation, each.name)}" for each in fields(options.estimation)}}


def declarations_digest(inputs: TrainingData) -> str:
    """Return a name of what is declared of functions, by files and by workflows."""
    digest = hashlib.blake2b(digest_size=8)
    columns = [name for name in inputs.declared.column_names if name != "seen"]
    digest.update(repr(inputs.declared.select(columns).to_pylist()).encode())
    digest.update(repr(inputs.workflows["document"].to_pylist()).encode())
    return digest.hexdigest()
