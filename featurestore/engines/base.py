"""The `Engine` protocol, its inputs and results, and the steps that full and incremental fits share."""

import hashlib
import os
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, fields, replace
from functools import partial
from typing import Any, Protocol

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from featurestore.array_types import Mask
from featurestore.arrow_conversion import to_mask
from featurestore.engines import output_tables
from featurestore.evaluation import diagnostic_tables
from featurestore.evaluation.holdout import holdout_mask
from featurestore.features import resource_usage
from featurestore.features.activation_arrays import Activations, build_activations, sort_by_start
from featurestore.features.attribution import DEFAULT_STEP_US, attribute_activations, summarize_attribution
from featurestore.features.design_matrix import add_pressure_covariates
from featurestore.model.estimator import Estimator
from featurestore.model.incremental.checkpoint import Checkpoint, CheckpointHeader
from featurestore.model.incremental.update import DEFAULT_MEMORY
from featurestore.model.types import EstimatorOptions, SparseFit

#: Receives the completed and the total amount of work.
Progress = Callable[[int, int], None]


def no_progress(done: int, total: int) -> None:
    """Ignore a progress report."""


@dataclass(frozen=True, slots=True)
class TrainingData:
    """One cluster's history, as copies of the store's tables. Times are epoch microseconds.

    Attributes:
        activations: Activations in the window, and the earlier ones that overlap them.
        placements: Pods and the nodes they ran on.
        nodes: Node specifications with their validity periods.
        usage: Pod usage samples (namespace, name, metric, at, value).
        declared: Resource profiles declared in imported files.
        workflows: Workflow documents.
        since: Activations that ended at or after this time are training rows. Earlier ones are only co-runners.
        until: End of the window.
        complete_until: No late data is expected for activations that ended before this time.
    """

    activations: pa.Table
    placements: pa.Table
    nodes: pa.Table
    usage: pa.Table
    declared: pa.Table
    workflows: pa.Table
    since: int
    until: int
    complete_until: int = 0


@dataclass(frozen=True, slots=True)
class TrainingOptions:
    """Options of one training run. Times are microseconds.

    Attributes:
        model: Name of the new model, recorded in the checkpoint.
        code_version: Product version, recorded in the checkpoint.
        skew_us: Tolerated difference between the clocks of different machines.
        step_us: Interval that one usage sample covers.
        usage_since_us: Resource usage is computed for activations that ended at or after this time. None means all.
        threads: Number of victims fitted in parallel.
        memory: How long incremental updates remember old data (not RAM). A larger value forgets more slowly; see
            `update_stats`. The name is stored in checkpoints.
        holdout: Whether to exclude the hold-out split from the fit.
        max_partition_rows: Row count at which a full fit or a backfill starts a new partition.
        estimation: Hyperparameters of the estimator.
    """

    model: str = ""
    code_version: str = ""
    skew_us: int = 1_000_000
    step_us: int = DEFAULT_STEP_US
    usage_since_us: int | None = None
    threads: int = min(4, os.cpu_count() or 1)
    memory: float = DEFAULT_MEMORY
    holdout: bool = False
    max_partition_rows: int = 2_000_000
    estimation: EstimatorOptions = field(default_factory=EstimatorOptions)


@dataclass(frozen=True, slots=True)
class TrainingResult:
    """A trained model that has not been validated or saved yet.

    Attributes:
        tables: Snapshot tables by name, without the cluster column.
        resource_usage: Resources used by each activation, with the `RESOURCE_USAGE` schema.
        attribution: Number of activations by attribution method.
        metrics: JSON values to store with the model.
        checkpoint: The new checkpoint, or None if the stored one is still current.
        changed: Whether the model differs from the previous one.
        details: The diagnostic tables (`DETAIL_TABLES`) that this run recomputed.
        window: Start and end of the training window in epoch microseconds, if the engine chose it.
    """

    tables: Mapping[str, pa.Table]
    resource_usage: pa.Table
    attribution: Mapping[str, float]
    metrics: Mapping[str, Any]
    checkpoint: Checkpoint | None = None
    changed: bool = True
    details: Mapping[str, pa.Table] = field(default_factory=dict)
    window: tuple[int, int] | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class WindowSpec:
    """The parameters from which an engine chooses the time range to train on in a Parquet export.

    Times are microseconds.

    Attributes:
        cluster: The cluster to train.
        length: Length of the window.
        now: The current time. The window ends here unless the whole history is older than the window.
        lag: Partitions that end this long before the end of the data are complete.
        min_start: Activations that started earlier come from a wrong clock and are ignored.
        collected: Whether a collector delivers the activations. If not, the window counts back from the newest one.
        count_stored: Counts the store's activations that started in an interval, to detect an outdated export.
    """

    cluster: str
    length: int
    now: int
    lag: int
    min_start: int
    collected: bool
    count_stored: Callable[[int, int], int]


@dataclass(frozen=True, slots=True, kw_only=True)
class FitRequest:
    """The input for training a model from scratch (a full fit), passed from the trainer to an engine.

    Attributes:
        options: Training options.
        previous: The checkpoint from which older data is carried over, if any.
        load_data: Copies the training window from the store.
        describe_window: Describes the window, for an engine that reads an export instead.
        progress: Receives progress reports.
        save_resource_usage: Starts writing the resource usage of the activations to the store, and returns at once.
            An engine that calls it leaves these rows out of its result.
    """

    options: TrainingOptions
    previous: Checkpoint | None
    load_data: Callable[[], TrainingData]
    describe_window: Callable[[], WindowSpec]
    progress: Progress
    save_resource_usage: Callable[[pa.Table], None]


class Engine(Protocol):
    """A backend that trains a model on a whole time window, in this process or on Spark.

    An engine writes nothing; the trainer validates, saves and publishes the result.
    """

    @property
    def export(self) -> str | None:
        """Location of the Parquet export that the engine reads, or None if it reads the store.

        A fit from an export covers the whole window at once and does not build on the stored checkpoint.
        """

    def fit(self, request: FitRequest) -> TrainingResult:
        """Train a model on the whole training window, and return it with a checkpoint for incremental training."""


@dataclass(frozen=True, slots=True)
class Coverage:
    """How many activations a model was trained on, and when the last one ended (epoch microseconds, or 0)."""

    rows: int
    last_end: int

    @classmethod
    def from_metrics(cls, metrics: Mapping[str, Any]) -> "Coverage":
        """Read the number of training rows and the time of the last one from a model's stored metrics."""
        return cls(*metrics.get("seen", (0, 0)))

    def to_metrics(self) -> dict[str, Any]:
        """Return the number of training rows and the time of the last one as entries for a model's metrics."""
        return {"seen": [self.rows, self.last_end], "evidence": self.rows}


@dataclass(frozen=True, slots=True)
class PreparedData:
    """Training data after preprocessing: activations as NumPy arrays with their nodes, and summary counts.

    Attributes:
        activations: The activations as arrays.
        usage: Pod usage samples with finite values.
        resource_usage: Resources used by each activation.
        attribution: Number of activations by attribution method.
        n_activations: Number of activations read.
        composites: How many of them are sequences, conductors or triggers.
        placed: How many of them have a known node.
        holdout_mask: Activations that no fit may use, shape (n_activations,).
    """

    activations: Activations
    usage: pa.Table
    resource_usage: pa.Table
    attribution: Mapping[str, float]
    n_activations: int
    composites: int
    placed: int
    holdout_mask: Mask

    @property
    def without_holdout(self) -> "PreparedData":
        """A copy of the data in which the activations reserved for model validation are excluded from training."""
        return replace(
            self,
            activations=replace(
                self.activations, is_training_row=self.activations.is_training_row & ~self.holdout_mask
            ),
        )


def prepare_data(
    data: TrainingData,
    options: TrainingOptions,
    functions: Sequence[str] = (),
    node_types: Sequence[str] = (),
) -> PreparedData:
    """Find the node of each activation, measure its resource usage, and convert the records to NumPy arrays.

    Names are encoded as integers. Those in `functions` and `node_types` are numbered first, so that they keep the
    numbers that they have in a stored training checkpoint.
    """
    records = sort_by_start(data.activations)
    usage = data.usage.filter(pc.is_finite(data.usage["value"]))
    cpu = usage.filter(pc.equal(usage["metric"], "cpu_cores"))
    attributed = attribute_activations(
        records, data.placements, cpu, skew_us=options.skew_us, step_us=options.step_us, threads=options.threads
    )
    with ThreadPoolExecutor(1) as pool:  # most of this work releases the GIL
        measure = partial(resource_usage.measure_usage, step_us=options.step_us, since_us=options.usage_since_us)
        usage_future = pool.submit(measure, records, attributed, data.placements, usage)
        activations = build_activations(
            records, attributed, data.nodes, data.placements, data.until, functions, node_types
        )
        activations = add_pressure_covariates(activations, usage, options.step_us)
        composites = int(to_mask(records["composite"]).sum())
        held_out = holdout_mask(activations) if options.holdout else np.zeros(len(activations), bool)
        placed = int((activations.node >= 0).sum())
    return PreparedData(
        activations,
        usage,
        usage_future.result(),
        summarize_attribution(attributed),
        len(records),
        composites,
        placed,
        held_out,
    )


def build_result(
    prepared: PreparedData,
    model: Estimator[Any],
    span: tuple[int | None, int | None],
    tables: Mapping[str, pa.Table],
    metrics: Mapping[str, Any],
) -> TrainingResult:
    """Assemble a `TrainingResult` from a fitted model's slowdown estimates and the other tables and metrics.

    Args:
        prepared: The training data.
        model: The fitted estimator.
        span: Start of the first and end of the last training row in epoch microseconds, or None without any.
        tables: The other snapshot tables.
        metrics: The other metrics.
    """
    table = model.predict()
    activations = prepared.activations
    pairs = output_tables.build_pair_table(activations.functions, table, *span)
    return TrainingResult(
        {"pairs": pairs, **tables},
        prepared.resource_usage,
        prepared.attribution,
        {**count_metrics(prepared, pairs), **fit_metrics(activations, model.fits_), **metrics},
        details=diagnostic_tables.build_fit_tables(activations.functions, activations.node_types, model.fits_, table),
    )


def count_metrics(prepared: PreparedData, pairs: pa.Table) -> dict[str, Any]:
    """Return counts to store with a trained model: the activations read, and the function pairs by status.

    A pair's status is the model's conclusion on whether one function slows down the other.
    """
    status = pc.value_counts(pairs["status"].cast(pa.string())).to_pylist()
    return {
        "attribution": dict(prepared.attribution),
        "activations": prepared.n_activations,
        "composites": prepared.composites,
        "placed": prepared.placed,
        "pairs": {row["values"]: row["counts"] for row in status},
    }


def fit_metrics(activations: Activations, fits: Sequence[SparseFit]) -> dict[str, Any]:
    """Return model metrics about the regressions: how many functions could not be fitted, by reason, and drift.

    A function's drift measures how far its most recent durations deviate from the model.
    """
    unfitted: dict[str, int] = {}
    drift: dict[str, float] = {}
    for fit in fits:
        if fit.reason:
            unfitted[fit.reason] = unfitted.get(fit.reason, 0) + 1
        elif fit.drift == fit.drift:  # not NaN
            drift[activations.functions[fit.victim].as_py()] = round(float(fit.drift), 3)
    return {"unfitted": unfitted, "drift": drift}


def hyperparameter_fingerprint(options: TrainingOptions) -> dict[str, str]:
    """Return, as strings, the training settings that are recorded in a checkpoint.

    If any of them changes, incremental training cannot resume from the checkpoint and must start from scratch.
    """
    fingerprint = {name: f"{getattr(options, name)}" for name in ("skew_us", "step_us", "memory", "holdout")}
    return {
        **fingerprint,
        **{option.name: f"{getattr(options.estimation, option.name)}" for option in fields(options.estimation)},
    }


def uses_holdout(header: CheckpointHeader) -> bool:
    """Return whether a checkpoint's settings say that some activations were kept out of training for validation."""
    return header.hyperparameters.get("holdout") == "True"


def declarations_digest(data: TrainingData) -> str:
    """Hash the user-declared resource profiles and workflows, to detect changes that require a full fit."""
    digest = hashlib.blake2b(digest_size=8)
    columns = [name for name in data.declared.column_names if name != "seen"]
    digest.update(repr(data.declared.select(columns).to_pylist()).encode())
    digest.update(repr(data.workflows["document"].to_pylist()).encode())
    return digest.hexdigest()
