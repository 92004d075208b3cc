"""`map_ordered` yields results in order and limits the number of items in flight."""

import signal
import threading

import pytest

from featurestore.numeric.parallel_map import create_pool, map_ordered
from pipeline.errors import PermanentError


@pytest.mark.parametrize("prefetch", [1, 5])
def test_prefetches_while_waiting_for_a_slow_item(prefetch):
    items, done, last = list(range(20)), [], threading.Event()

    def work(number):
        if number == 0:
            assert last.wait(120), "the prefetched items should finish first"
        done.append(number)
        if number == prefetch + 1:
            last.set()
        return -number

    consumed = []
    results = map_ordered(work, (consumed.append(number) or number for number in items), 2, prefetch)
    assert next(results) == 0
    assert sorted(done) == list(range(prefetch + 2))
    assert len(consumed) == prefetch + 2
    assert [0, *results] == [-number for number in items]


def test_a_shared_pool_stays_open():
    with create_pool(1, processes=False) as pool:
        [worker] = map_ordered(lambda _: threading.current_thread(), [0], 2, pool=pool)
        assert pool.submit(threading.current_thread).result() is worker


def test_single_thread_evaluates_lazily():
    consumed = []
    results = map_ordered(consumed.append, iter(range(3)), 1, 9)
    next(results)
    assert consumed == [0]


@pytest.mark.slow
@pytest.mark.parametrize(("number", "error"), [(signal.SIGKILL, PermanentError), (signal.SIGINT, KeyboardInterrupt)])
def test_a_signal_to_a_busy_worker_reaches_the_caller(number: int, error: type[BaseException]) -> None:
    with pytest.raises(error):
        list(map_ordered(signal.raise_signal, [number], 2, processes=True))
