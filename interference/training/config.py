"""The settings that training depends on."""

from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path

from featurestore.microseconds import MICROSECOND
from interference.functions.types import EstimatorOptions
from interference.training.engines.base import TrainingOptions
from interference.training.window_slices import ReadClaims


@dataclass(frozen=True, slots=True, kw_only=True)
class TrainingConfig:
    """The settings of the trainer.

    Attributes:
        snapshot_path: Where the snapshot is published.
        code_version: Product version, which is recorded with each model.
        period: Length of the history that profiles, latencies and the fit on windows cover.
        max_activations: The most activations that one fit holds.
        clock_skew: Tolerated difference between the clocks of different machines.
        usage_step: Interval that one usage sample covers.
        min_overlaps: How often (as an effective sample size) two functions must have run together on a node.
            With less data, their slowdown is reported as unknown.
        min_effect: Smallest slowdown that counts as interference.
        read_claims: Reads the times that the fits of windows leave out.
    """

    snapshot_path: Path
    code_version: str
    period: timedelta
    max_activations: int
    clock_skew: timedelta
    usage_step: timedelta
    min_overlaps: float
    min_effect: float
    read_claims: ReadClaims

    def engine_options(self) -> TrainingOptions:
        """Convert these settings to the options of a training engine (local or Spark)."""
        return TrainingOptions(
            skew_us=self.clock_skew // MICROSECOND,
            step_us=self.usage_step // MICROSECOND,
            estimation=EstimatorOptions(min_overlaps=self.min_overlaps, min_effect=self.min_effect),
        )
