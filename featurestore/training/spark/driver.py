"""Map slices to Spark tasks, which run the same functions as the local engine."""

import operator
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, TypeVar

import pyarrow.compute as pc
import structlog

from featurestore.incidents.claims import ClaimedTime, mark_windows
from featurestore.registry.slices import Slice, read_range
from featurestore.store import training_data, window_queries
from featurestore.store.database import Store
from featurestore.training.engines.base import Progress, SliceFit, TrainingOptions, no_progress
from featurestore.training.engines.local import LocalEngine
from featurestore.training.engines.slice_fit import fit_slice
from featurestore.training.spark.parquet_reader import ExportReader
from featurestore.training.window_slices import read_claims, read_panel
from featurestore.windows.analysis import fit_panel
from featurestore.windows.panel.panel import build_panel
from featurestore.windows.pooling.slices import SliceEstimates
from pipeline.errors import BadInput
from pipeline.workload_names import REGION_PREFIX

#: Collection continues after an export, so this many of the newest slices may be outdated in it.
_MAX_OUTDATED_SLICES = 2

_Fit = TypeVar("_Fit")
_log = structlog.get_logger(__name__)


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
        reader = ExportReader(self.export, cluster)
        reader.require_activations()
        count = partial(training_data.count_activations, cluster=cluster)
        task = partial(_fit_exported, reader, replace(options, threads=1))
        tasks = {part: partial(task, part, store.read(partial(count, span=read_range(part)))) for part in slices}
        for done, (part, fit) in enumerate(self._run(tasks, "activations"), 1):
            fit = fit or next(LocalEngine().fit_slices(store, cluster, [part], options, no_progress))
            progress(done, len(slices))
            yield fit

    def fit_windows(self, store: Store, cluster: str, slices: Sequence[Slice]) -> Iterator[SliceEstimates | None]:
        """Like `fit_slices`, for windows."""
        reader = ExportReader(self.export, cluster)
        if slices and not reader.has_table("windows"):
            _log.warning("the export has no windows", cluster=cluster)
        tasks = {}
        for part in slices:
            checksum = store.read(partial(window_queries.hash_stored, cluster=cluster, period=read_range(part)))
            claims = store.read(partial(read_claims, cluster=cluster, period=read_range(part)))
            tasks[part] = partial(_fit_exported_windows, reader, part, checksum, claims)
        for part, fit in self._run(tasks, "windows"):
            yield fit or fit_panel(read_panel(store, cluster, part))

    def _run(
        self, tasks: Mapping[Slice, Callable[[], _Fit | None]], table: str
    ) -> Iterator[tuple[Slice, _Fit | None]]:
        """Yield each slice with the result of its task, which is None if the export is out of date."""
        from pyspark import StorageLevel

        results = self.session.sparkContext.parallelize(list(tasks.values()), max(len(tasks), 1)).map(operator.call)
        results.persist(StorageLevel.DISK_ONLY).count()  # The iterator alone would run one task after another.
        for index, (part, fit) in enumerate(zip(tasks, results.toLocalIterator(), strict=True)):
            day = f"{read_range(part).until:%Y-%m-%d}"
            if fit is None and index < len(tasks) - _MAX_OUTDATED_SLICES:
                raise BadInput(
                    f"{self.export}: the {table} of {day} or the days before differ from those in the store; export"
                    " again (colocate export parquet)"
                )
            if fit is None:
                _log.warning("the export is out of date, so the driver fits this slice", table=table, until=day)
            yield part, fit


def _fit_exported_windows(
    reader: ExportReader, part: Slice, checksum: int | None, claims: Sequence[ClaimedTime]
) -> SliceEstimates | None:
    """Fit one slice on a worker, or return None if the export has other windows than the store."""
    windows = reader.read_windows(part)
    if window_queries.hash_table(windows) != checksum:
        return None
    panel = build_panel(mark_windows(windows, claims))
    del windows
    return fit_panel(panel) or SliceEstimates()


def _fit_exported(reader: ExportReader, options: TrainingOptions, part: Slice, n_stored: int) -> SliceFit | None:
    """Fit one slice on a worker, or return None if the export has another number of activations than the store."""
    data = reader.read_slice(part)
    drains = data.activations.filter(pc.starts_with(data.activations["activation_id"], REGION_PREFIX))
    return fit_slice(data, options) if len(data.activations) - len(drains) == n_stored else None
