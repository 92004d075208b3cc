"""Cut a cluster's activations into slices of time, each of which is fitted by itself.

The cuts and the fingerprints depend only on the stored data and the settings, not on when training ran before. Late
data, an interrupted run and a clock that jumps therefore give the same slices as a fresh fit.

A stored slice is final if retention has deleted some of its activations, or if it was merged with others. It is never
fitted again, and activations that arrive for its period are not used.

A slice is *open* while newer activations would still change its fit. Its fit may be postponed until it has grown.

A slice is *busy* if it reads more than ``learn.activations`` activations. See `slice_parts`.
"""

from collections.abc import Iterator, Sequence
from dataclasses import astuple, dataclass, replace
from datetime import datetime
from functools import partial

import numpy as np
from duckdb import DuckDBPyConnection

from featurestore.microseconds import DAY_US, HOUR_US, from_micros, to_micros
from featurestore.store.engine.database import Store
from featurestore.store.engine.time_ranges import ALL_TIME
from featurestore.store.reads import training_data
from featurestore.store.reads.training_data import BUCKET_US, Histogram
from interference.registry.slices import Slice, compute_fingerprint, digest_code, list_slices, read_range
from interference.training.config import TrainingConfig
from interference.training.engines.base import TrainingOptions
from pipeline.records import Period

#: A slice ends after this time. Longer slices serve rare functions better, but reveal a change later.
_LENGTH = 3 * DAY_US
#: A slice with fewer activations continues, up to the second value.
_MIN_ROWS = 2_000
_MAX_LENGTH = 14 * DAY_US
#: A fit reads at least the hour before its slice, for attribution and concurrency. It reads up to `_LENGTH` to have
#: this many activations, because a slice that has just begun is too small to reveal workflows and full nodes.
_MIN_READ_ROWS = 30_000
#: The fit of an open slice is postponed only while it has grown by less than this factor.
_REFIT_GROWTH = 1.1


@dataclass(frozen=True, slots=True)
class SlicePlan:
    """The difference between a cluster's stored slices and those that its history calls for.

    Attributes:
        wanted: The slices that the history calls for, except the final ones.
        to_fit: Those that are not stored in their current form.
        obsolete: The stored slices that they replace.
        final: The stored slices that cannot be fitted again.
        options: The options of the fits.
        postponed: The number of new activations in the open slices that stay as they are.
        newest_bucket: Start of the last bucket of the histogram before now. Slices that read beyond it are open.
    """

    wanted: list[Slice]
    to_fit: list[Slice]
    obsolete: list[Slice]
    final: list[Slice]
    options: TrainingOptions
    postponed: int
    newest_bucket: int


def plan_slices(
    store: Store,
    cluster: str,
    now: datetime,
    config: TrainingConfig,
    *,
    full: bool,
    may_postpone: bool = False,
    unfinished: Slice | None = None,
) -> SlicePlan:
    """Decide which slices to fit.

    Args:
        store: The store that holds the history and the slices.
        cluster: The cluster to train.
        now: The current time.
        config: Training settings.
        full: Fit all slices that are not final, and not only those whose inputs changed.
        may_postpone: Keep an open slice that has grown by less than a tenth.
        unfinished: The result of `freeze_slice` for a fit that an earlier run began. If that slice is open and has
            changed, it is fitted only up to there, because a fit that starts again with every new activation
            might never end.
    """
    stored, histogram = store.read(partial(_read_history, cluster=cluster))
    max_rows = config.max_activations
    final = [part for part in stored if part.merged or histogram.count(part.read_since, part.read_until) < part.rows]
    cuts = list(cut_slices(histogram, final, to_micros(now), max_rows))
    newest_bucket = int(histogram.start.max(where=histogram.start < to_micros(now), initial=0))
    options = config.engine_options()
    if len(cuts) + len(final) > 1 or any(part.rows > max_rows for part in cuts):
        options = replace(options, estimation=options.estimation.for_pooling())

    def add_fingerprint(part: Slice) -> Slice:
        is_busy = part.rows > max_rows
        span = read_range(part)
        digest = store.read(partial(training_data.digest_period, cluster=cluster, span=span, is_busy=is_busy))
        inputs = (cluster, part, digest, digest_code(), options, max_rows if is_busy else None)
        return replace(part, fingerprint=compute_fingerprint(inputs))

    # While a fit is postponed, the concurrency is measured from the last two hours.
    may_postpone &= histogram.count(newest_bucket - 2 * HOUR_US, newest_bucket + 3 * BUCKET_US) <= max_rows

    stored_by_start = {part.since: part for part in stored}
    wanted = []
    postponed = 0
    for part in map(add_fingerprint, cuts):
        old = stored_by_start.get(part.since)
        if part.read_until <= newest_bucket or part == old or part.rows > max_rows:
            wanted.append(part)
        elif may_postpone and old and old.rows < part.rows < _REFIT_GROWTH * old.rows:
            wanted.append(old)
            postponed = max(postponed, part.rows - old.rows)
        elif unfinished and _can_resume(unfinished, part):
            rows = histogram.count(unfinished.read_since, unfinished.read_until)
            wanted.append(add_fingerprint(replace(unfinished, rows=rows, fingerprint="")))
        else:
            wanted.append(part)
    return SlicePlan(
        wanted=wanted,
        to_fit=[part for part in wanted if full or part not in stored],
        obsolete=[part for part in stored if part not in wanted and part not in final],
        final=final,
        options=options,
        postponed=postponed,
        newest_bucket=newest_bucket,
    )


def _read_history(con: DuckDBPyConnection, cluster: str) -> tuple[list[Slice], Histogram]:
    """Return the stored slices and the histogram. It omits the merged period, except where other slices read it."""
    stored = list_slices(con, cluster)
    if len(stored) < 2 or not stored[0].merged:
        return stored, training_data.read_histogram(con, cluster)
    since = stored[0].since + DAY_US
    until = max(since, min(stored[0].until - HOUR_US, *(part.read_since for part in stored[1:])))
    spans = Period(ALL_TIME.since, from_micros(since)), Period(from_micros(until), ALL_TIME.until)
    histograms = [astuple(training_data.read_histogram(con, cluster, span)) for span in spans]
    return stored, Histogram(*map(np.concatenate, zip(*histograms, strict=True)))


def freeze_slice(part: Slice, plan: SlicePlan) -> Slice:
    """Return a slice that ends before the time for which activations are still arriving. The fingerprint stays."""
    return replace(part, read_until=min(part.read_until, plan.newest_bucket))


def _can_resume(unfinished: Slice, part: Slice) -> bool:
    is_same_slice = unfinished.since == part.since and unfinished.until <= part.until
    has_activations = unfinished.read_until > unfinished.since
    return is_same_slice and has_activations and unfinished.fingerprint != part.fingerprint


def cut_slices(histogram: Histogram, final: Sequence[Slice], now: int, max_rows: int) -> Iterator[Slice]:
    """Cut the history before `now` at full hours, leaving out the `final` slices.

    A slice ends before it would read more than `max_rows` activations, but has at least one hour.
    """
    hours, index = np.unique(histogram.start // HOUR_US * HOUR_US, return_inverse=True)
    counts = np.bincount(index, histogram.rows, len(hours))
    since = until = n_rows = 0
    for hour, count in zip(hours.tolist(), counts.tolist(), strict=True):
        if hour >= now or any(part.since <= hour < part.until for part in final):
            continue
        is_long = hour - since >= (_LENGTH if n_rows >= _MIN_ROWS else _MAX_LENGTH)
        meets_final = any(since < part.since < hour for part in final)
        if n_rows and (is_long or meets_final or _is_full(histogram, since, until, hour + HOUR_US, max_rows)):
            yield _add_context(histogram, since, until, max_rows)
            n_rows = 0
        since = since if n_rows else hour
        until = hour + HOUR_US
        n_rows += int(count)
    if n_rows:
        yield _add_context(histogram, since, until, max_rows)


def _is_full(histogram: Histogram, since: int, until: int, later: int, max_rows: int) -> bool:
    """Return whether a slice must not grow to a later end. If long runs make it busy, only its hours count."""
    if histogram.count(since - HOUR_US, later + 3 * BUCKET_US) > max_rows:
        return True
    before, after = (_add_context(histogram, since, end, max_rows).rows for end in (until, later))
    return before <= max_rows < after


def _add_context(histogram: Histogram, since: int, until: int, max_rows: int) -> Slice:
    """Return a slice with the range that its fit reads, which includes the co-runners of its activations."""
    earliest, first, stop = np.searchsorted(histogram.start, [since - _LENGTH, since, until])
    rows_from = np.cumsum(histogram.rows[earliest:stop][::-1])[::-1] - histogram.rows[earliest:stop]
    last_end = np.minimum(histogram.last_end[earliest:stop], histogram.start[earliest:stop] + DAY_US)
    # Two more buckets give the last activations their usage samples.
    read_until = (max(until, int(last_end[first - earliest :].max())) // BUCKET_US + 3) * BUCKET_US
    fits = rows_from + histogram.rows[earliest:stop] + histogram.count(until, read_until) <= max_rows
    is_needed = ((rows_from < _MIN_READ_ROWS) & fits) | (last_end > since)
    read_since = int(histogram.start[earliest:stop][is_needed].min(initial=since - HOUR_US))
    return Slice(since, until, read_since, read_until, histogram.count(read_since, read_until))
