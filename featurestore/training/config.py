"""The settings that training depends on, and conversions to the microsecond times that the engines use."""

from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path

from featurestore.functions.types import EstimatorOptions
from featurestore.training.engines.base import TrainingOptions
from featurestore.training.engines.time_partitions import MAX_INCREMENT_ROWS

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
MICROSECOND = timedelta(microseconds=1)

#: A record only arrives when its activation ends, so wait at least this long for the co-runners of a partition.
_MIN_COMPLETION_DELAY = timedelta(hours=1)


@dataclass(frozen=True, slots=True, kw_only=True)
class TrainingConfig:
    """The settings of the trainer.

    Attributes:
        snapshot_path: Where the snapshot is published.
        code_version: Product version. A training state from another version triggers a full fit.
        period: Length of the history that a full fit covers.
        max_activations: Number of activations that one fit may hold in memory.
        max_windows: Number of latency and usage windows that one fit may hold in memory.
        full_fit_interval: Longest time between two full fits.
        clock_skew: Tolerated difference between the clocks of different machines.
        usage_step: Interval that one usage sample covers.
        collection_overlap: How far each collection rereads the past, and thus how long data may still change.
        min_overlaps: How often (as an effective sample size) two functions must have run together on a node.
            With less data, their slowdown is reported as unknown.
        min_effect: Smallest slowdown that counts as interference.
    """

    snapshot_path: Path
    code_version: str
    period: timedelta
    max_activations: int
    full_fit_interval: timedelta
    clock_skew: timedelta
    usage_step: timedelta
    collection_overlap: timedelta
    min_overlaps: float
    min_effect: float
    max_windows: int | None = None

    @property
    def usage_delay(self) -> timedelta:
        """The delay after an activation ends until all Prometheus samples of its resource usage are collected."""
        return self.collection_overlap + 2 * self.usage_step

    @property
    def completion_delay(self) -> timedelta:
        """How long to wait after a period ends until all activations that overlap it have been collected."""
        return max(self.usage_delay, _MIN_COMPLETION_DELAY)

    def engine_options(self) -> TrainingOptions:
        """Convert these settings to the options of a training engine (local or Spark)."""
        partition_rows = max(MAX_INCREMENT_ROWS, self.max_activations // 2)
        return TrainingOptions(
            code_version=self.code_version,
            skew_us=self.clock_skew // MICROSECOND,
            step_us=self.usage_step // MICROSECOND,
            max_partition_rows=min(TrainingOptions().max_partition_rows, partition_rows),
            estimation=EstimatorOptions(min_overlaps=self.min_overlaps, min_effect=self.min_effect),
        )


def to_micros(at: datetime) -> int:
    """Convert a time to epoch microseconds."""
    return (at - _EPOCH) // MICROSECOND


def from_micros(us: int) -> datetime:
    """Convert epoch microseconds to a time in UTC."""
    return _EPOCH + timedelta(microseconds=us)
