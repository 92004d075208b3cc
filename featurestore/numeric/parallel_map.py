"""Apply a function to a stream of items in parallel, in order and with bounded memory."""

import multiprocessing
import os
import signal
import threading
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Executor, Future, ProcessPoolExecutor, ThreadPoolExecutor
from concurrent.futures.process import BrokenProcessPool
from contextlib import contextmanager, nullcontext

from featurestore.numeric.linalg import single_threaded_blas
from pipeline.errors import PermanentError
from pipeline.process.heap import collect_garbage_rarely


def map_ordered[Item, Result](
    function: Callable[[Item], Result],
    items: Iterable[Item],
    workers: int,
    prefetch: int = 1,
    *,
    processes: bool = False,
    pool: Executor | None = None,
) -> Iterator[Result]:
    """Apply a function in a pool of workers and yield the results in input order.

    Args:
        function: The function to apply.
        items: Its arguments. At most `workers + prefetch` of them are in memory at a time.
        workers: Size of the pool. With 1, the function runs in the calling thread.
        prefetch: Number of items that may wait for a worker.
        processes: Use processes instead of threads. The function, the items and the results must then be picklable.
        pool: A result of `create_pool` to use instead of a new one. It stays open.
    """
    if workers == 1:
        yield from map(function, items)
        return
    pending: deque[Future[Result]] = deque()
    with nullcontext(pool) if pool else create_pool(workers, processes=processes) as executor:
        for item in items:
            pending.append(executor.submit(_run_task, function, item))
            if len(pending) >= workers + prefetch:
                yield pending.popleft().result()
        while pending:
            yield pending.popleft().result()


def _run_task[Item, Result](function: Callable[[Item], Result], item: Item) -> Result:
    """Let Ctrl-C interrupt the task of a worker process, because a pool waits for its tasks before it closes."""
    if threading.current_thread() is not threading.main_thread():
        return function(item)
    handler = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        return function(item)
    finally:
        signal.signal(signal.SIGINT, handler)


@contextmanager
def create_pool(workers: int, *, processes: bool) -> Iterator[Executor]:
    """Open a pool of threads or processes, which start with the first tasks.

    Raises:
        PermanentError: If a worker process is killed.
    """
    if not processes:
        with ThreadPoolExecutor(workers) as threads:
            yield threads
        return
    # Forking is unsafe, because DuckDB and Arrow have started threads.
    context = multiprocessing.get_context("spawn")
    with _safe_import_path(), ProcessPoolExecutor(workers, context, initializer=_initialize_process) as pool:
        try:
            yield pool
        except BrokenProcessPool:
            message = "a worker process ended during the fits; if memory ran out, allow more memory or fewer CPUs"
            raise PermanentError("learn", "worker_killed", message) from None


@contextmanager
def _safe_import_path() -> Iterator[None]:
    """Keep new processes from importing files in the working directory. Multiprocessing cannot pass ``-P``."""
    was_set = bool(os.environ.get("PYTHONSAFEPATH"))
    os.environ["PYTHONSAFEPATH"] = "1"
    try:
        yield
    finally:
        if not was_set:
            os.environ.pop("PYTHONSAFEPATH", None)


def _initialize_process() -> None:
    """Limit a worker process to one BLAS thread, and ignore Ctrl-C between its tasks."""
    single_threaded_blas()  # the limit applies from now on, because the context is never exited
    collect_garbage_rarely()
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    threading.Thread(target=_exit_with_parent, daemon=True).start()


def _exit_with_parent() -> None:
    """End this worker process if its parent is killed. It would otherwise wait for tasks forever."""
    if (parent := multiprocessing.parent_process()) is not None:
        parent.join()
        os._exit(1)
