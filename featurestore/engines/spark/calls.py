"""A step as Spark calls it in a worker's process, which is spared what Spark would do there around each task."""

import gc
import sys
from collections.abc import Callable
from functools import partial
from typing import Any, TypeVar
from zipimport import zipimporter

T = TypeVar("T")

#: So many objects that stay are those of libraries and of compiled code; a task leaves few.
_LOADED = 20_000


def bound(function: Callable[..., T], **given: object) -> Callable[[Any], T]:
    """Return *function* of one thing alone, a table or batches, with all else given, as Spark calls it."""
    work = partial(function, **given)

    def called(alone: Any) -> T:
        _keep_archives()
        _keep_objects()
        return work(alone)

    return called


def _keep_archives() -> None:
    """Let the archives that modules come from be known as they are: before each task Spark asks Python to look for
    new modules, and it reads the directory of an archive anew each time, for longer than many a task takes."""
    for path, finder in list(sys.path_importer_cache.items()):
        if isinstance(finder, zipimporter):
            del sys.path_importer_cache[path]  # found again by what was read of it, when something is imported


def _keep_objects() -> None:
    """Keep what was loaded from the search for cycles, which Spark asks for after each task: a tenth of a fit's time.

    Only after much was loaded, some times in a process's life: a cycle among what is kept would never be freed.
    """
    if len(gc.get_objects()) > _LOADED:
        gc.collect()
        gc.freeze()
