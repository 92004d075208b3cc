"""Map slices to Spark tasks, which run the same functions as the local engine."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import islice
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc

from featurestore.registry.slices import Slice, read_range
from featurestore.store import training_data
from featurestore.store.database import Store
from featurestore.store.regions import REGION_PREFIX
from featurestore.training.engines.base import Fit, Progress, SliceFit, TrainingOptions, no_progress
from featurestore.training.engines.local import LocalEngine
from featurestore.training.engines.slice_fit import fit_slice
from featurestore.training.spark.parquet_reader import ExportReader
from pipeline.errors import BadInput

#: Collection continues after an export, so this many of the newest slices may be outdated in it.
_MAX_OUTDATED_SLICES = 2


@dataclass(frozen=True, slots=True)
class SparkEngine:
    """An `Engine` that fits a Parquet export on a Spark cluster.

    Attributes:
        session: An open `SparkSession`.
        export: Path or URL of the export, reachable from the driver and all workers.
    """

    session: Any
    export: str

    def fit_slices(
        self, store: Store, cluster: str, slices: Sequence[Slice], options: TrainingOptions, progress: Progress
    ) -> Iterator[SliceFit]:
        """Fit each slice in its own task. The driver holds one result at a time.

        The newest slices are read from the store and fitted on the driver if they have changed since the export.

        Raises:
            BadInput: If the export cannot be read, or if older slices differ from the store.
        """
        from pyspark import StorageLevel

        reader = ExportReader(self.export, cluster)
        reader.require_activations()
        count = partial(training_data.count_activations, cluster=cluster)
        tasks = [(part, store.read(partial(count, span=read_range(part)))) for part in slices]
        results = self.session.sparkContext.parallelize(tasks, len(tasks))
        results = results.map(partial(_fit_exported, reader, replace(options, threads=1)))
        results.persist(StorageLevel.DISK_ONLY).count()  # The iterator alone would run one task after another.
        for index, (part, fit) in enumerate(zip(slices, results.toLocalIterator(), strict=True)):
            if fit is None and index < len(slices) - _MAX_OUTDATED_SLICES:
                raise BadInput(
                    f"{self.export}: the activations of {read_range(part).until:%Y-%m-%d} or the days before differ"
                    " from those in the store; export again (colocate export parquet)"
                )
            fit = fit or next(LocalEngine().fit_slices(store, cluster, [part], options, no_progress))
            progress(index + 1, len(slices))
            yield fit

    def map_slices(self, fit: Callable[[pa.Table], Fit], windows: Iterable[pa.Table]) -> Iterator[Fit]:
        """Fit each slice in its own task. The driver holds the windows of one slice per core at a time."""
        context = self.session.sparkContext
        remaining = iter(windows)
        while batch := list(islice(remaining, context.defaultParallelism)):
            yield from context.parallelize(batch, len(batch)).map(fit).collect()


def _fit_exported(reader: ExportReader, options: TrainingOptions, task: tuple[Slice, int]) -> SliceFit | None:
    """Fit one slice on a worker, or return None if the export has another number of activations than the store."""
    part, n_stored = task
    data = reader.read_slice(part)
    drains = data.activations.filter(pc.starts_with(data.activations["activation_id"], REGION_PREFIX))
    return fit_slice(data, options) if len(data.activations) - len(drains) == n_stored else None
