"""Run the functions of the local engine as Spark tasks.

The driver reads each slice from the store and sends it through Spark, so the workers need no shared storage.
"""

import pickle
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, cast

from featurestore.numeric.parallel_map import map_ordered
from featurestore.store.engine.database import Store
from interference.registry.slices import Slice, digest_code
from interference.training.engines.base import Progress, SliceFit, TrainingOptions
from interference.training.engines.local import read_slice
from interference.training.engines.slice_fit import fit_slice
from interference.training.spark.session import SOURCE, open_context
from interference.training.window_slices import ReadClaims, read_panel
from interference.windows.analysis import fit_panel
from interference.windows.pooling.slices import SliceEstimates
from interference.windows.victim_tasks import map_in_groups
from pipeline.errors import PermanentError


@dataclass(frozen=True, slots=True)
class SparkEngine:
    """An `Engine` for the Spark cluster at the URL `master`. It connects only if there is a slice to fit.

    Its methods raise `PermanentError` if Spark is unavailable or fails, or if a worker has other code.
    """

    master: str

    def fit_slices(
        self, store: Store, cluster: str, slices: Sequence[Slice], options: TrainingOptions, progress: Progress
    ) -> Iterator[SliceFit]:
        """Fit each slice of activations in its own task."""
        if not slices:
            return
        inputs = (read_slice(store, cluster, part) for part in slices)
        fit_on_one_core = partial(fit_slice, options=replace(options, threads=1))
        with open_context(self.master) as context:
            for done, fit in enumerate(map_tasks(context, fit_on_one_core, inputs), 1):
                yield fit
                progress(done, len(slices))

    def fit_windows(
        self, store: Store, cluster: str, slices: Sequence[Slice], read_claims: ReadClaims
    ) -> Iterator[SliceEstimates | None]:
        """Fit the slices one after another, with a group of victims for each core of the cluster."""
        if not slices:
            return

        def map_victims[Item, Result](
            fit: Callable[[Item], Result], victims: Sequence[Item], n_rows: int
        ) -> list[Result]:
            return map_in_groups(fit, victims, context.defaultParallelism, partial(map_tasks, context))

        with open_context(self.master) as context:
            for part in slices:
                yield fit_panel(read_panel(store, cluster, part, read_claims), map_victims=map_victims)


def map_tasks[Item, Result](
    context: Any, function: Callable[[Item], Result], items: Iterable[Item]
) -> Iterator[Result]:
    """Apply a function to each item on the workers of a `SparkContext`, and yield the results in order.

    Each item is a job of its own, so that the driver reads only as far ahead as the cluster has cores.
    """
    shared_function = context.broadcast(pickle.dumps(function))
    shared_items = (context.broadcast(pickle.dumps(item)) for item in items)
    for result in map_ordered(partial(_run_job, context, shared_function), shared_items, context.defaultParallelism):
        yield cast(Result, result)
    shared_function.destroy()


def _run_job(context: Any, function: Any, item: Any) -> object:
    """Call a function on a worker. The function and its argument are broadcasts of pickled values."""

    # Spark sends the code of a nested function, so this check also runs on a worker with another version. Every task
    # checks, because a worker can join at any time.
    def run_if_same_code(driver_digest: str) -> list[object]:
        try:
            from interference.registry.slices import digest_code as digest_worker_code
        except ImportError:
            return []
        if digest_worker_code() != driver_digest:
            return []
        return [pickle.loads(function.value)(pickle.loads(item.value))]

    results = context.parallelize([digest_code()], 1).flatMap(run_if_same_code).collect()
    item.destroy()
    if not results:
        raise PermanentError(
            SOURCE,
            "spark_version_mismatch",
            "a Spark worker lacks the driver's version of colocation-advisor; install the same wheel on all workers,"
            " and set PYSPARK_PYTHON if it is not installed for their python3",
        )
    return results[0]
