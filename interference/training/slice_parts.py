"""Cut a slice whose data exceeds ``learn.activations`` into *parts*, which are fitted one by one and then pooled.

The parts are cut at whole seconds from the start of the slice, so new activations change only the last ones. The fits
of the others are checkpoints. A part reads its own activations, a margin on each side, and all earlier activations
that are still running. So it sees the whole cluster during its runs, except during those that outlast its margin.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Final

import numpy as np

from featurestore.microseconds import DAY_US, from_micros
from featurestore.store.engine.database import Store
from featurestore.store.reads import training_data
from featurestore.store.reads.training_data import BUCKET_US, Histogram
from interference.registry.checkpoints import Checkpoints
from interference.registry.slices import Slice, compute_fingerprint, digest_code, read_range

#: A part's own activations, and those of each margin, are at most these shares of ``learn.activations``.
_OWN_SHARE: Final = 0.5
_MARGIN_SHARE: Final = 0.06
_SECOND_US: Final = 1_000_000
_PREFIX: Final = "part-"
#: In a name, this follows the prefix of a slice if the checkpoint has a part's samples of the loss.
LOSS: Final = "loss-"


@dataclass(frozen=True, slots=True, kw_only=True)
class Part(Slice):
    """A part of a slice.

    Attributes:
        earliest: The fit also reads the activations that started from this time on, and still ran at `read_since`.
        max_rows: The most activations that it reads. Only a single second can have more; the others are left out.
    """

    earliest: int
    max_rows: int


def cut_parts(seconds: Histogram, whole: Slice, max_rows: int) -> Iterator[Part]:
    """Cut a slice, given the histogram by second of the data that it reads. The parts have no fingerprints."""
    start = seconds.start
    rows_before = np.append(0, np.cumsum(seconds.rows))
    first, last = np.searchsorted(start, [whole.since, whole.until]).tolist()
    since = whole.since

    def advance(index: int, share: float) -> int:
        return int(np.searchsorted(rows_before, rows_before[index] + share * max_rows, "right")) - 1

    while first < last:
        stop = min(max(advance(first, _OWN_SHARE), first + 1), last)
        until = whole.until if stop == last else int(start[stop])
        before = int(np.searchsorted(rows_before, rows_before[first] - _MARGIN_SHARE * max_rows))
        read_since = int(start[before - 1]) + _SECOND_US if before else whole.read_since
        last_end = np.minimum(seconds.last_end[first:stop], start[first:stop] + DAY_US).max(initial=until)
        read_until = min((int(last_end) // BUCKET_US + 3) * BUCKET_US, whole.read_until)
        if (after := advance(stop, _MARGIN_SHARE)) < len(start):
            read_until = min(read_until, int(start[after]))
        if seconds.count(read_since, read_until) > max_rows:
            read_since = since
            read_until = until
        rows = seconds.count(read_since, read_until)
        yield Part(since, until, read_since, read_until, rows, earliest=whole.read_since, max_rows=max_rows)
        first = stop
        since = until


def plan_parts(store: Store, cluster: str, whole: Slice, max_rows: int, options: object) -> list[Part]:
    """Cut a slice, and give each part a fingerprint of its data and the `options`."""
    seconds = store.read(lambda con: training_data.read_histogram(con, cluster, read_range(whole), _SECOND_US))

    def add_fingerprint(part: Part) -> Part:
        span = read_range(part)
        digest = store.read(
            lambda con: (
                training_data.digest_period(con, cluster, span, is_busy=True),
                training_data.count_running(con, cluster, from_micros(part.earliest), span.since),
            )
        )
        return replace(part, fingerprint=compute_fingerprint((cluster, part, digest, digest_code(), options)))

    return [add_fingerprint(part) for part in cut_parts(seconds, whole, max_rows)]


def name_checkpoint(whole: Slice, part: Part | None = None) -> str:
    """Return the name of a part's fit, or without a part, the prefix of those of a slice."""
    return f"{_PREFIX}{whole.since}-{part.fingerprint if part else ''}"


def delete_outdated_fits(checkpoints: Checkpoints, whole: Slice, parts: Sequence[Part]) -> None:
    """Delete the fits of a slice's former parts."""
    prefix = name_checkpoint(whole)
    checkpoints.delete(prefix, keep=[prefix + LOSS, *(name_checkpoint(whole, part) for part in parts)])


def delete_checkpoints(checkpoints: Checkpoints, keep: Sequence[Slice]) -> None:
    """Delete the checkpoints of the parts of all other slices."""
    checkpoints.delete(_PREFIX, keep=map(name_checkpoint, keep))
