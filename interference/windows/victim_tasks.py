"""Run the fits of a slice as tasks, each of which fits a group of victims.

The fits of one stage are independent, so the result does not depend on the groups or on where their tasks run.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Executor
from contextlib import ExitStack, contextmanager
from functools import cache, partial
from typing import Final, Protocol

from featurestore.numeric.parallel_map import create_pool, map_ordered
from pipeline.process.cpu_limit import available_cpus

_MAX_PROCESSES: Final = 4
#: Each process gets a copy of the panel. The copies have at most this many rows together, which bounds the memory.
_MAX_COPIED_ROWS: Final = 4_000_000
#: With fewer victims and fewer rows, the fits are not worth the start of new processes.
_MIN_VICTIMS: Final = 100
_MIN_ROWS: Final = 250_000


class MapVictims(Protocol):
    """Interface for running one stage of the fits."""

    def __call__[Victim, Fit](
        self, fit: Callable[[Victim], Fit], victims: Sequence[Victim], n_rows: int
    ) -> Iterable[Fit]:
        """Return the fits in the order of the victims. `fit` is picklable, and holds a panel of `n_rows` rows."""
        ...


def map_serially[Victim, Fit](fit: Callable[[Victim], Fit], victims: Sequence[Victim], n_rows: int) -> Iterable[Fit]:
    """Fit one victim after another in the calling thread."""
    return map(fit, victims)


def map_in_groups[Victim, Fit](
    fit: Callable[[Victim], Fit],
    victims: Sequence[Victim],
    n_groups: int,
    map_tasks: Callable[[Callable[[Sequence[Victim]], list[Fit]], list[Sequence[Victim]]], Iterable[list[Fit]]],
) -> list[Fit]:
    """Fit the victims in at most `n_groups` tasks. `map_tasks` runs them, and behaves like the built-in ``map``."""
    # Workloads with similar names tend to have similar sizes, so consecutive victims go to different groups.
    groups = [victims[first::n_groups] for first in range(min(n_groups, len(victims)))]
    fits = list(map_tasks(partial(_fit_group, fit), groups))
    return [fits[index % n_groups][index // n_groups] for index in range(len(victims))]


def _fit_group[Victim, Fit](fit: Callable[[Victim], Fit], victims: Sequence[Victim]) -> list[Fit]:
    return [fit(victim) for victim in victims]


def count_workers(n_victims: int, n_rows: int) -> int:
    """Return the number of local workers for one stage, within the container's CPU limit."""
    if n_victims < _MIN_VICTIMS and n_rows < _MIN_ROWS:
        return 1
    return max(min(available_cpus(), _MAX_PROCESSES, n_victims, _MAX_COPIED_ROWS // n_rows), 1)


@contextmanager
def open_local_workers(*, processes: bool) -> Iterator[MapVictims]:
    """Yield a `MapVictims` whose workers start with the first large stage, and last until the context ends.

    The workers are threads unless `processes` is set. Each process imports the main module.
    """

    @cache
    def start_pool() -> Executor:
        return stack.enter_context(create_pool(min(available_cpus(), _MAX_PROCESSES), processes=processes))

    def map_victims[Victim, Fit](
        fit: Callable[[Victim], Fit], victims: Sequence[Victim], n_rows: int
    ) -> Iterable[Fit]:
        workers = count_workers(len(victims), n_rows)
        if workers == 1:
            return map(fit, victims)
        return map_in_groups(fit, victims, workers, partial(map_ordered, workers=workers, pool=start_pool()))

    with ExitStack() as stack:
        yield map_victims
