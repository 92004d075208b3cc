"""The `Engine` protocol, through which the trainer runs fits locally or on Spark, and its inputs and results."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Protocol

import pyarrow as pa

from featurestore.microseconds import HOUR_US
from featurestore.schemas import OTHER_PODS
from featurestore.store.engine.database import Store
from interference.functions.attribution.matching import DEFAULT_STEP_US
from interference.functions.pooling import FunctionEvidence
from interference.functions.types import EstimatorOptions
from interference.registry.slices import Slice
from interference.training.engines.cluster_traits import ClusterTraits
from interference.training.engines.new_versions import VersionUsage
from interference.training.window_slices import ReadClaims
from interference.windows.pooling.slices import SliceEstimates
from pipeline.process.cpu_limit import available_cpus

#: Receives the completed and the total amount of work.
Progress = Callable[[int, int], None]


def no_progress(done: int, total: int) -> None:
    """Ignore a progress report."""


@dataclass(frozen=True, slots=True)
class TrainingData:
    """The history of one slice, as copies of the store's tables.

    Attributes:
        activations: The slice's activations, and some before and after it, which only serve as context.
        placements: Pods and the nodes they ran on.
        nodes: Node specifications with their validity periods.
        usage: Pod usage samples (namespace, name, metric, at, value).
        since: The slice consists of the activations that started at or after this time, in epoch microseconds.
        until: End of the slice, exclusive.
        other_pods: Usage windows of the pods that are not functions.
        complete: For a part of a busy slice, the range of time in which all running activations were read.
    """

    activations: pa.Table
    placements: pa.Table
    nodes: pa.Table
    usage: pa.Table
    since: int
    until: int
    other_pods: pa.Table = field(default_factory=OTHER_PODS.empty_table)
    complete: tuple[int, int] | None = None


@dataclass(frozen=True, slots=True)
class TrainingOptions:
    """Options of one training run. Times are microseconds.

    Attributes:
        skew_us: Tolerated difference between the clocks of different machines.
        step_us: Interval that one usage sample covers.
        threads: Number of victims fitted in parallel. It does not affect the result.
        estimation: Hyperparameters of the estimator.
    """

    skew_us: int = 1_000_000
    step_us: int = DEFAULT_STEP_US
    threads: int = field(default=min(4, available_cpus()), repr=False)
    estimation: EstimatorOptions = field(default_factory=EstimatorOptions)


@dataclass(frozen=True, slots=True, kw_only=True)
class SliceSummary:
    """Everything that is stored about one slice of activations, or about several pooled slices.

    Attributes:
        evidence: The regressions.
        traits: The cluster's traits.
        versions: The usage of each function's newest version.
        renewed: The functions whose evidence from earlier slices is void; see `new_versions`.
        first_start: Start of the first training row in epoch microseconds, or None without training rows.
        last_end: End of the last training row, likewise.
        counts: Numbers of activations, composites, placed activations, training rows and exposures.
        attribution: The result of `summarize_attribution`.
        peak_usage: The highest usage of each resource by one function on one node.
        tables: The descriptive tables of `slice_pooling.TABLE_KEYS`, and the table ``concurrency``.
        concurrency_us: The time that this table covers. If that is less than an hour, the slice before completes it.
    """

    evidence: FunctionEvidence = field(default_factory=FunctionEvidence)
    traits: ClusterTraits = field(default_factory=ClusterTraits)
    versions: Mapping[str, VersionUsage] = field(default_factory=dict)
    renewed: frozenset[str] = frozenset()
    first_start: int | None = None
    last_end: int | None = None
    counts: Mapping[str, int] = field(default_factory=dict)
    attribution: Mapping[str, float] = field(default_factory=dict)
    peak_usage: tuple[float, ...] = (0.0, 0.0, 0.0, 0.0)
    tables: Mapping[str, pa.Table] = field(default_factory=dict)
    concurrency_us: int = HOUR_US


#: A slice's summary, and the resources used by each of its activations, with the `RESOURCE_USAGE` schema.
SliceFit = tuple[SliceSummary, pa.Table]


@dataclass(frozen=True, slots=True)
class TrainingResult:
    """A trained model that has not been validated or saved yet.

    Attributes:
        tables: Snapshot tables by name, without the cluster column. They may be missing if nothing `changed`.
        metrics: JSON values to store with the model.
        changed: Whether the model differs from the previous one.
        details: The diagnostic tables (`DETAIL_TABLES`).
        is_behind: Whether the run ran out of time before it had fitted all slices.
    """

    tables: Mapping[str, pa.Table]
    metrics: Mapping[str, Any]
    changed: bool = True
    details: Mapping[str, pa.Table] = field(default_factory=dict)
    is_behind: bool = False


class Engine(Protocol):
    """A backend that runs independent fits, in this process or on Spark. It writes only checkpoints."""

    def fit_slices(
        self, store: Store, cluster: str, slices: Sequence[Slice], options: TrainingOptions, progress: Progress
    ) -> Iterator[SliceFit]:
        """Read each slice of a cluster's activations, apply `fit_slice` to it, and yield the results in order.

        `progress` may raise an exception to end the fits. It is called only when that loses no finished work.
        """

    def fit_windows(
        self, store: Store, cluster: str, slices: Sequence[Slice], read_claims: ReadClaims
    ) -> Iterator[SliceEstimates | None]:
        """Read each slice of a cluster's windows, apply `fit_panel` to it, and yield the results in order."""
