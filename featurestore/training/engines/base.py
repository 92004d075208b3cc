"""The `Engine` protocol, through which the trainer runs a fit locally or on Spark, and its inputs and results.

The trainer passes a `FitRequest` to `Engine.fit` and receives a `TrainingResult`. An engine gets its input in one of
two ways. The local engine loads `TrainingData` from the store. The Spark engine reads a Parquet export, and only asks
the trainer for a `PeriodSpec` that says which part. Both start with `preparation` and end with `result_assembly`.

Latency and usage windows take a shorter path: the trainer reads them, and an engine only runs the per-victim fits
(`Engine.map_victims`).
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, Protocol, TypeVar

import pyarrow as pa

from featurestore.functions.attribution.matching import DEFAULT_STEP_US
from featurestore.functions.incremental.training_state import TrainingState
from featurestore.functions.incremental.update import DEFAULT_MEMORY
from featurestore.functions.types import EstimatorOptions
from featurestore.schemas import LINEAGE, OTHER_PODS
from pipeline.cpu_limit import available_cpus

Design = TypeVar("Design")
Fit = TypeVar("Fit")

#: Receives the completed and the total amount of work.
Progress = Callable[[int, int], None]


def no_progress(done: int, total: int) -> None:
    """Ignore a progress report."""


@dataclass(frozen=True, slots=True)
class TrainingData:
    """One cluster's history, as copies of the store's tables. Times are epoch microseconds.

    Attributes:
        activations: Activations in the period, and the earlier ones that overlap them.
        placements: Pods and the nodes they ran on.
        nodes: Node specifications with their validity periods.
        usage: Pod usage samples (namespace, name, metric, at, value).
        declared: Resource profiles declared in imported files.
        workflows: Workflow documents.
        since: Activations that ended at or after this time are training rows. Earlier ones are only co-runners.
        until: End of the period.
        complete_until: No late data is expected for activations that ended before this time.
        lineage: Pairs of functions that the recorded lineage relates.
        other_pods: Usage windows of the pods that are not functions.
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
    lineage: pa.Table = field(default_factory=LINEAGE.empty_table)
    other_pods: pa.Table = field(default_factory=OTHER_PODS.empty_table)


@dataclass(frozen=True, slots=True)
class TrainingOptions:
    """Options of one training run. Times are microseconds.

    Attributes:
        model: Name of the new model, recorded in the training state.
        code_version: Product version, recorded in the training state.
        skew_us: Tolerated difference between the clocks of different machines.
        step_us: Interval that one usage sample covers.
        usage_since_us: Resource usage is computed for activations that ended at or after this time. None means all.
        threads: Number of victims fitted in parallel.
        memory: How long incremental updates remember old data (not RAM). A larger value forgets more slowly; see
            `update_stats`. The name is stored in training states.
        max_partition_rows: Row count at which a full fit or a backfill starts a new partition.
        estimation: Hyperparameters of the estimator.
    """

    model: str = ""
    code_version: str = ""
    skew_us: int = 1_000_000
    step_us: int = DEFAULT_STEP_US
    usage_since_us: int | None = None
    threads: int = min(4, available_cpus())
    memory: float = DEFAULT_MEMORY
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
        training_state: The new training state, or None if the stored one is still current.
        changed: Whether the model differs from the previous one.
        details: The diagnostic tables (`DETAIL_TABLES`) that this run recomputed.
        period: Start and end of the training period in epoch microseconds, if the engine chose it.
    """

    tables: Mapping[str, pa.Table]
    resource_usage: pa.Table
    attribution: Mapping[str, float]
    metrics: Mapping[str, Any]
    training_state: TrainingState | None = None
    changed: bool = True
    details: Mapping[str, pa.Table] = field(default_factory=dict)
    period: tuple[int, int] | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class PeriodSpec:
    """The parameters from which an engine chooses the time range to train on in a Parquet export.

    Times are microseconds.

    Attributes:
        cluster: The cluster to train.
        length: Length of the period.
        now: The current time. The period ends here unless the whole history is older than the period.
        lag: Partitions that end this long before the end of the data are complete.
        min_start: Activations that started earlier come from a wrong clock and are ignored.
        collected: Whether a collector delivers the activations. If not, the period counts back from the newest one.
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
        previous: The training state from which older data is carried over, if any.
        load_data: Copies the training period from the store.
        describe_period: Describes the period, for an engine that reads an export instead.
        progress: Receives progress reports.
        save_resource_usage: Starts writing the resource usage of the activations to the store, and returns at once.
            An engine that calls it leaves these rows out of its result.
    """

    options: TrainingOptions
    previous: TrainingState | None
    load_data: Callable[[], TrainingData]
    describe_period: Callable[[], PeriodSpec]
    progress: Progress
    save_resource_usage: Callable[[pa.Table], None]


class Engine(Protocol):
    """A backend that trains a model on a whole time period, in this process or on Spark.

    An engine writes nothing; the trainer validates, saves and publishes the result.
    """

    @property
    def export(self) -> str | None:
        """Location of the Parquet export that the engine reads, or None if it reads the store.

        A fit from an export covers the whole period at once and does not build on the stored training state.
        """

    def fit(self, request: FitRequest) -> TrainingResult:
        """Train a model on the whole period, and return it with a training state for incremental training."""

    def map_victims(self, fit: Callable[[Design], Fit], designs: Iterable[Design]) -> Iterator[Fit]:
        """Apply a function to the regression inputs of each victim in parallel, and yield the results in order.

        The period estimator uses this. The function must be pure, and it and its arguments must be picklable.
        """
