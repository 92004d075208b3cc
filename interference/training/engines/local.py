"""The local engine, which reads slices from the store and fits them on this machine."""

from collections.abc import Iterator, Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from functools import partial

from featurestore.microseconds import from_micros
from featurestore.numeric.parallel_map import create_pool
from featurestore.store.engine.database import Store
from featurestore.store.reads import training_data
from interference.registry.checkpoints import Checkpoints
from interference.registry.slices import Slice, read_range
from interference.training.engines.base import Progress, SliceFit, TrainingData, TrainingOptions
from interference.training.engines.resumable_fits import ResumableFits
from interference.training.engines.slice_fit import fit_slice
from interference.training.slice_parts import Part
from interference.training.window_slices import ReadClaims, fit_locally
from interference.windows.pooling.slices import SliceEstimates


@dataclass(frozen=True, slots=True)
class LocalEngine:
    """An `Engine` that holds one slice in memory at a time. Its `processes` import the main module again."""

    processes: bool = True

    def fit_slices(
        self, store: Store, cluster: str, slices: Sequence[Slice], options: TrainingOptions, progress: Progress
    ) -> Iterator[SliceFit]:
        """Fit the slices one after another. Progress counts victims, assuming that all slices have equally many."""

        def report(n_finished: int, done: int, total: int) -> None:
            progress(n_finished * total + done, len(slices) * total)

        uses_processes = self.processes and len(slices) > 1
        with create_pool(options.threads, processes=True) if uses_processes else nullcontext() as processes:
            for index, part in enumerate(slices):
                saved = ResumableFits(Checkpoints(store, cluster), part.fingerprint)
                yield fit_slice(read_slice(store, cluster, part), options, partial(report, index), processes, saved)

    def fit_windows(
        self, store: Store, cluster: str, slices: Sequence[Slice], read_claims: ReadClaims
    ) -> Iterator[SliceEstimates | None]:
        """Fit the slices one after another."""
        return fit_locally(store, cluster, slices, read_claims, processes=self.processes)


def read_slice(store: Store, cluster: str, part: Slice) -> TrainingData:
    """Read the input of `fit_slice`."""
    span = read_range(part)
    if not isinstance(part, Part):
        return TrainingData(**training_data.read_period(store, cluster, span), since=part.since, until=part.until)
    activations = training_data.read_busy_activations(store, cluster, span, from_micros(part.earliest), part.max_rows)
    tables = training_data.read_period(store, cluster, span, activations=activations)
    return TrainingData(**tables, since=part.since, until=part.until, complete=(part.read_since, part.read_until))
