"""A long history learned at once, by one fit: from one file to the published snapshot, with the time of each step.

The history is the simulator's: 1,000 functions on 100 nodes over ten days. It is learned in a process of its own, so
that its peak of memory is learning's, DuckDB's included. Steps are timed where they are called: several that run
inside another are told apart only where both are named here. The processor's time of fits is in part another's: what
needs none of them, and what activations used, is worked on and written beside them.
"""

import os
import pkgutil
import shutil
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import ParamSpec, TypeVar

import numpy as np

from benchmarks.collection.ingestion import alone, peak
from benchmarks.reporting import Figure, timing
from benchmarks.simulation import histories
from featurestore.store.database import Store
from featurestore.store.ingest import ingest
from jobs import learn
from jobs.config import LearnSettings, Settings, StoreSettings
from pipeline.records import Batch

#: Activations at full size, the days that they are of, and the seconds of the clock that learning them may take.
ACTIVATIONS, DAYS, MOST_SECONDS = 10_000_000, 10, 60.0
#: Seconds that one transaction may hold the store's file: collection goes on beside.
MOST_HELD = 2.0
ROUNDS = 7

_HELD = "longest transaction"
_END = datetime(2024, 6, 3, 12, tzinfo=UTC)
#: The steps in their order, by the module that calls them and the name that it calls.
_STEPS: Mapping[str, tuple[str, str]] = {
    "load": ("featurestore.training.trainer:Trainer", "_load_data"),
    "attribution": ("featurestore.engines.local", "prepare_data"),
    "profiles": ("featurestore.features.profiles", "measure_profiles"),
    "exposure": ("featurestore.engines.local", "compute_exposure"),
    "victim fits and partition statistics": ("featurestore.engines.local", "_fit_all_victims"),
    "checkpoint, predictions and classification": ("featurestore.engines.local", "finalize_full_fit"),
    "save resource usage": ("featurestore.training.trainer:Trainer", "_save_resource_usage"),
    "save model and checkpoint": ("featurestore.training.trainer:Trainer", "_save"),
    "publish": ("featurestore.training.trainer", "publish_snapshot"),
}

P = ParamSpec("P")
R = TypeVar("R")
Taken = dict[str, tuple[float, float]]


def run(scale: float = 1.0) -> list[Figure]:
    """Measure learning 10,000,000 x *scale* activations of 1,000 functions, each round from a copy of one store."""
    count = 0
    rounds, peaks, floors = list[Taken](), list[float](), list[float]()
    with tempfile.TemporaryDirectory(prefix="learning-at-once-") as directory:
        filled, place = Path(directory, "filled"), Path(directory, "learned")
        filled.mkdir()
        store = Store(_settings(filled, 1).store.path)
        for rows in histories.generate_history(round(ACTIVATIONS * scale), _END, days=DAYS):
            batch = Batch("activations", rows=rows, watermark=_END)
            ingest(store, "bench", batch, collected=_END, overlap=timedelta(minutes=10), started=_END)
            count += rows.num_rows
        for number in range(ROUNDS + 1):
            shutil.copytree(filled, place)
            os.sync()  # or the first transaction waits for the disk to take the copy
            taken, most = alone(_learn, place, count)
            shutil.rmtree(place)
            if number:  # the first compiles what is not yet
                rounds.append(taken)
                peaks.append(most)
                floors.append(_sorted(count))
    return _figures(count, rounds, max(peaks), timing(floors).median, scale >= 1)


def _sorted(count: int) -> float:
    """Return the seconds that one core takes to order the starts and ends of so many runs: how quick it is now."""
    moments = np.random.default_rng(1).integers(0, 1 << 40, 2 * count)
    began = time.perf_counter()
    np.argsort(moments, kind="stable")
    return time.perf_counter() - began


def _figures(count: int, rounds: Sequence[Taken], most: float, floor: float, whole: bool) -> list[Figure]:
    """Return the medians of the *rounds*, with goals where the size is the *whole*."""
    clock = {name: timing([taken[name][0] for taken in rounds]) for name in rounds[0]}
    busy = {name: timing([taken[name][1] for taken in rounds]).median for name in rounds[0]}
    every, held = clock.pop(""), max(clock.pop(_HELD).seconds)
    seconds = every.median
    return [
        Figure(
            f"learning {count:,} activations of {histories.FUNCTIONS:,} functions at once",
            seconds,
            "s",
            floor,
            seconds / floor,
            every.spread,
            goal=f"at most {MOST_SECONDS:g} s" if whole else "",
            met=seconds <= MOST_SECONDS if whole else None,
            note=f"store to snapshot, {ROUNDS} rounds of {min(every.seconds):.1f} to {max(every.seconds):.1f} s,"
            f" processor {busy['']:.1f} s; floor: a stable sort of their starts and ends",
        ),
        Figure("peak memory of that", most, "MB"),
        Figure(
            "store's file held at once, at most",
            held,
            "s",
            goal=f"at most {MOST_HELD:g} s" if whole else "",
            met=held <= MOST_HELD if whole else None,
        ),
        *(
            Figure(
                f"{name}, of that",
                step.median,
                "s",
                seconds,
                step.median / seconds,
                step.spread,
                note=f"processor {busy[name]:.1f} s",
            )
            for name, step in clock.items()
        ),
    ]


def _settings(place: Path, most: int) -> Settings:
    store = StoreSettings(path=place / "history.duckdb", snapshot=place / "snapshot")
    return Settings(store=store, learn=LearnSettings(activations=most))


def _learn(place: Path, count: int) -> tuple[Taken, float]:
    """Return the seconds of the clock and of the processor, in all ("") and by step, and the peak of memory."""
    taken: Taken = dict.fromkeys(("", *_STEPS), (0.0, 0.0))
    for name, (module, attribute) in _STEPS.items():
        caller = pkgutil.resolve_name(module)
        setattr(caller, attribute, _timed(getattr(caller, attribute), name, taken))
    taken[_HELD] = (0.0, 0.0)
    for name in ("read", "write"):
        setattr(Store, name, _longest(getattr(Store, name), taken))
    settings = _settings(place, 2 * count)
    _timed(learn.run_training, "", taken)(settings, "bench", now=lambda: _END)
    return taken, peak()


def _timed(work: Callable[P, R], name: str, taken: Taken) -> Callable[P, R]:
    def timed(*arguments: P.args, **named: P.kwargs) -> R:
        with _adding(name, taken):
            return work(*arguments, **named)

    return timed


def _longest(work: Callable[P, R], taken: Taken) -> Callable[P, R]:
    """Keep the seconds of the longest call; nobody else has the file, so that no call waits for it."""

    def timed(*arguments: P.args, **named: P.kwargs) -> R:
        clock = time.perf_counter()
        try:
            return work(*arguments, **named)
        finally:
            taken[_HELD] = (max(taken[_HELD][0], time.perf_counter() - clock), 0.0)

    return timed


@contextmanager
def _adding(name: str, taken: Taken) -> Iterator[None]:
    clock, busy = time.perf_counter(), time.process_time()
    try:
        yield
    finally:
        before = taken[name]
        taken[name] = (before[0] + time.perf_counter() - clock, before[1] + time.process_time() - busy)
