"""What a learning run is to do: fold what is new into the state, or fit the window in full, and why.

A history of more activations than are learned from together: learned in parts, oldest first, in bounded memory.

Each part ends an hour after a block of days does, and is learned as if it were then: the first in full, the others
fold the blocks that they close and decide nothing. What is left over after the last part is learned as usual.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta

import pyarrow as pa
import structlog
from duckdb import DuckDBPyConnection

from featurestore.array_types import Ints
from featurestore.engines.base import TrainingOptions, hyperparameter_fingerprint
from featurestore.engines.partitions import HOUR, MAX_INCREMENT_ROWS, edges_from_hourly_counts
from featurestore.model.incremental.checkpoint import Checkpoint, CheckpointHeader, apply_partitions
from featurestore.model.types import EstimatorOptions
from featurestore.registry import checkpoints, models
from featurestore.store import activations, queries, windows
from featurestore.store.database import Store
from jobs.config import Settings
from pipeline.records import Window
from pipeline.timestamps import format_minute

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)

#: Where a model's metrics say since when the use of activations may still change (microseconds).
USE_SETTLED = "use_settled_us"

#: Records come when runs have ended; what a day's runs met is known for good when those have ended too.
_LASTING = timedelta(hours=1)
#: A source that is down holds up the closing of days for so long.
_MOST_LAG = timedelta(days=1)
#: Activations of days that are closed, of which so many ask for a full fit: a share of the evidence, and a number.
_LATE_SHARE, _LATE = 0.01, 50


@dataclass(frozen=True, slots=True)
class Plan:
    """*reason* says why the window is fitted in full ("": it is not); *state* and *newest* model are those so far,
    *tables* the model's, for an increment.

    Runs that ended at *since* or later are evidence, those that ended before *settled* for good; what started at
    *first* or later is to be read, within *span*, the learn window. *use_since* and *use_settled*: from when the use
    of activations may have changed (None: all of it) and from when it may change yet. *serial* is the state's;
    *holdout* says whether the history is long enough to set a part of it aside. *passing*: more is to come at once
    (`featurestore.training.plan`). *retold* says how what was learned was told anew since.
    """

    reason: str
    span: Window
    first: datetime
    since: datetime
    settled: datetime
    use_since: datetime | None
    use_settled: datetime
    serial: int
    newest: models.Model | None
    state: Checkpoint | None
    holdout: bool
    tables: Mapping[str, pa.Table] = field(default_factory=dict)
    passing: bool = False
    retold: str = ""


def plan_training(
    con: DuckDBPyConnection,
    cluster: str,
    now: datetime,
    settings: Settings,
    code_version: str,
    *,
    full: bool,
    come: datetime | None = None,
    begins: datetime | None = None,
) -> Plan:
    """Return what a run at *now* is to do; *full* says that a person asked for a full fit.

    The use of a run is known for good when its pod's series have come and an overlap has passed, in which
    placements and records still change. Of what was collected since the last model nothing is known. Of all this
    nothing is looked at that is older than as many activations as are learned from together.

    *come* is for parts of a long history, up to a *now* that is gone by: all that happened up to then has come.
    All from where one *begins* is read, however many activations that are.
    """
    whole = windows.choose_window(con, cluster, now, settings.learn.window)
    span = windows.choose_window(con, cluster, now, settings.learn.window, settings.learn.activations)
    crowded = span.since > whole.since  # the window holds more than is learned from together
    span = span if begins is None else Window(min(begins, span.since), span.until)
    overlap, step = settings.schedule.overlap, settings.schedule.step
    newest = next(iter(models.list_models(con, cluster)), None)
    series = queries.read_watermark(con, cluster, "usage", "pod")
    margin = overlap + 2 * step
    use_settled = min(span.until, span.until if series is None else series) - margin
    known = [from_micros(newest.metrics[USE_SETTLED])] if newest is not None and USE_SETTLED in newest.metrics else []
    if (
        known
        and newest is not None
        and (touched := activations.earliest_end_collected_since(con, cluster, newest.created - overlap)) is not None
    ):
        known.append(max(touched, windows.EARLIEST_TIME))
    if crowded:
        known = [max(each, span.since) for each in known]
    came = min(
        [span.until, *(mark for mark in (series, queries.oldest_watermark(con, cluster, "activations")) if mark)]
    )
    settled = max(came, span.until - _MOST_LAG, *([min(come, span.until)] if come else [])) - completion_delay(
        settings
    )
    head, damaged = checkpoints.read_header(con, cluster), ""
    try:
        state = checkpoints.load_checkpoint(con, cluster)
    except checkpoints.CheckpointDamaged as error:
        state, damaged = None, lost(error)
    since = span.since if state is None else _closed(state.header, whole, span)
    aside = state is not None and state.header.basis.get("holdout") == "True"
    made = Plan(
        reason=damaged or ("asked for in full" if full else ""),
        span=span,
        first=span.since,
        since=since,
        settled=settled,
        use_since=min(known, default=None),
        use_settled=use_settled,
        serial=0 if head is None else head.serial,
        newest=newest,
        state=state,
        holdout=windows.can_hold_out(
            con, cluster, Window(min(since, span.since), span.until), already_held_out=aside
        ),
        passing=come is not None,
    )
    retold = _retold(con, cluster, made)
    reason = made.reason or _reason(made, settings, code_version, retold)
    if reason or state is None or newest is None:
        made = replace(made, use_since=None if full else made.use_since, retold="" if full else retold)
        return plan_full_fit(con, cluster, made, reason, settings)
    first = (
        min(
            checkpoints.earliest_start_needed(con, cluster, min([made.since, *known])),
            span.until - timedelta(hours=1),
        )
        - 2 * step
    )
    tables = {name: models.read_table(con, newest, name) for name in models.SNAPSHOT_TABLES}
    return replace(made, first=first, tables=tables)


def plan_full_fit(con: DuckDBPyConnection, cluster: str, found: Plan, reason: str, settings: Settings) -> Plan:
    """Return the plan of a full fit for *reason*: of the window, of what is left of the block that it cuts, and of
    what was not folded when it left the window. The steps of its state are yet to be read (`states.filled`)."""
    try:
        state = checkpoints.outlined(con, cluster)
    except checkpoints.CheckpointDamaged as error:
        state, reason = None, lost(error)
    since = to_micros(found.span.since)
    if state is not None:
        cut = [step.since for step in state.partitions if step.since < since < step.until]
        since = min([since, state.header.closed, *cut])
    first = checkpoints.earliest_start_needed(con, cluster, from_micros(since)) - 2 * settings.schedule.step
    return replace(found, reason=reason, state=state, since=from_micros(since), first=first, tables={})


def lost(error: checkpoints.CheckpointDamaged) -> str:
    """Return why a state that cannot be read is begun anew."""
    return f"{error}; what it knew from before the window is lost"


def _reason(made: Plan, settings: Settings, code_version: str, retold: str) -> str:
    """Return why increments cannot go on, "" where they can."""
    if made.newest is None:
        return "first model"
    if made.state is None:
        return "no state that increments could go on from"
    head = made.state.header
    if head.code_version != code_version:
        return f"made by version {head.code_version}, this is {code_version}"
    wanted = hyperparameter_fingerprint(training_options(settings, holdout=made.holdout))
    if changed := [name for name in wanted if head.basis.get(name) != wanted[name]]:
        name = changed[0]
        return f"setting {name} changed from {head.basis.get(name, 'none')} to {wanted[name]}"
    if min(made.span.since, made.span.until - settings.learn.window) > made.since or made.span.until < made.since:
        return "the history does not go on from where the state ends"
    if retold:
        return retold
    if not made.passing and made.span.until - from_micros(head.made) >= settings.learn.full_every:
        return f"the last full fit is of {format_minute(from_micros(head.made))}"
    return ""


def _retold(con: DuckDBPyConnection, cluster: str, made: Plan) -> str:
    """Return how what was learned was told anew since, "" where not, or by so little that a day's full fit will do:
    evidence that was folded cannot be taken back."""
    if made.newest is None or made.state is None:
        return ""
    # The first part of a long history counts those that came with it: what parts close is known by then.
    head, known = made.state.header, max(made.newest.created, from_micros(made.state.header.read))
    late = checkpoints.count_late_activations(con, cluster, made.since, known)
    if late >= max(_LATE, _LATE_SHARE * head.rows):
        return f"{late:,} activations came late, for days that were closed"
    # What follows from nothing cannot be folded: there is no point to fold it at.
    if not (head.fitted or head.rows or head.aged) and (
        first := checkpoints.count_placed_activations(con, cluster, known)
    ):
        return f"{first:,} activations are the first whose node is known"
    return imported(con, cluster, head, made.newest)


def imported(con: DuckDBPyConnection, cluster: str, head: CheckpointHeader, newest: models.Model) -> str:
    """Return what files told since of what was learned out of files, "" where nothing that increments do not see: no
    clock moves such a history to a day with a full fit that would see it. Where activations are collected, one comes.

    What is not closed is read again by each increment, and where nothing is newer there is none.
    """
    if queries.oldest_watermark(con, cluster, "activations") is not None:
        return ""
    last = newest.metrics.get("seen", [0, 0])[1]
    learned = from_micros(last) if last else newest.window_end or newest.created
    known = max(newest.created, from_micros(head.read))
    late = checkpoints.count_late_activations(con, cluster, from_micros(head.closed), known)
    if late or not checkpoints.has_newer_activations(con, cluster, learned, known):
        late = checkpoints.count_late_activations(con, cluster, max(from_micros(head.closed), learned), known)
    if late:
        return f"{late:,} activations, or where they ran, were imported for times that were learned"
    if nodes := queries.count_newly_typed_nodes(con, cluster, known):
        return f"the type of {nodes} node{'' if nodes == 1 else 's'} was imported, on which runs were learned"
    return ""


def _closed(head: CheckpointHeader, whole: Window, span: Window) -> datetime:
    """Return up to when a state is folded for good.

    One that has closed nothing yet keeps its place within the *whole* window: of a busy cluster *span*, which is
    learned from together, moves on before a block in it is settled. One without any evidence goes on from there.
    """
    closed = from_micros(head.closed)
    return closed if head.rows or head.aged else max(closed, (whole if head.fitted else span).since)


def completion_delay(settings: Settings) -> timedelta:
    """Return how long after a block's end all of it, and all that it ran beside, is known."""
    return max(settings.schedule.overlap + 2 * settings.schedule.step, _LASTING)


def training_options(settings: Settings, *, holdout: bool = False) -> TrainingOptions:
    """Return how learning is set up; *holdout* sets a part of the evidence aside, for the models that answer."""
    return TrainingOptions(
        skew_us=round(settings.learn.skew.total_seconds() * 1e6),
        step_us=round(settings.schedule.step.total_seconds() * 1e6),
        holdout=holdout,
        max_partition_rows=min(
            TrainingOptions().max_partition_rows, max(MAX_INCREMENT_ROWS, settings.learn.activations // 2)
        ),
        estimation=EstimatorOptions(min_overlaps=settings.learn.min_overlaps, min_effect=settings.learn.min_effect),
    )


def to_micros(at: datetime) -> int:
    """Return microseconds since the epoch."""
    gone = at - _EPOCH
    return (gone.days * 86_400 + gone.seconds) * 1_000_000 + gone.microseconds


def from_micros(us: int) -> datetime:
    """Return the time of microseconds since the epoch."""
    return _EPOCH + timedelta(microseconds=us)


_log = structlog.get_logger(__name__)


@dataclass(frozen=True, slots=True)
class Chunk:
    """Learn up to *until*: then what ended before *closed* is folded for good. All from *since* on is read;
    None after a part that closed nothing: the state says where it goes on."""

    until: datetime
    closed: datetime
    since: datetime | None = None


def next_chunk(
    con: DuckDBPyConnection, cluster: str, now: datetime, settings: Settings, beyond: datetime | None = None
) -> Chunk | None:
    """Return the next part of what is not folded by *now*, or None where all the rest can be learned together.

    It reads as many activations as are learned from together at most, but always whole hours, and a block; one
    that ends *beyond* a time, where up to then nothing could be closed.
    """
    most = settings.learn.activations
    span = windows.choose_window(con, cluster, now, settings.learn.window)
    head = checkpoints.read_header(con, cluster)
    since = span.since
    if head is not None and not _anew(con, cluster, head):
        closed = min(from_micros(head.closed), span.until)
        since = closed if head.rows or head.aged else max(since, closed)  # what left the window unfolded is read too
    hours, counts = windows.count_by_hour(con, cluster, "end", Window(since, span.until))
    if counts.sum() <= most:
        return None
    wait = completion_delay(settings)
    edges = edges_from_hourly_counts(
        hours, counts, to_micros(since), to_micros(span.until), training_options(settings).max_partition_rows
    )
    ends = [from_micros(edge) for edge in edges[1:-1]]
    ends = [end for end in ends if end + wait < span.until and _before(hours, counts, end) > 0]
    ends = [end for end in ends if beyond is None or end > beyond]
    small = [end for end in ends if _before(hours, counts, end + wait) <= most]
    chosen = small[-1:] or ends[:1]
    return Chunk(chosen[0] + wait, chosen[0], since if beyond is None else None) if chosen else None


def begins(con: DuckDBPyConnection, cluster: str, now: datetime, settings: Settings) -> datetime | None:
    """Return from when on all is read where no `part` is left: the whole window for a first model, since no state
    keeps what it left out; else None."""
    return (
        None
        if checkpoints.read_header(con, cluster)
        else windows.choose_window(con, cluster, now, settings.learn.window).since
    )


def _anew(con: DuckDBPyConnection, cluster: str, head: CheckpointHeader) -> bool:
    """Whether the first evidence may have come since for what is folded: a state without any begins anew then."""
    newest = next(iter(models.list_models(con, cluster)), None)
    return not head.rows and not head.aged and newest is not None and bool(imported(con, cluster, head, newest))


def _before(hours: Ints, counts: Ints, at: datetime) -> int:
    """Return how many of *counts* by hour are of hours before a time."""
    return int(counts[: hours.searchsorted(to_micros(at) // HOUR)].sum())


def compact_checkpoint(store: Store, cluster: str, settings: Settings, memory: float) -> None:
    """Fold the oldest steps of the state of *cluster* into what is known from before, until the others hold no more
    evidence than is fitted together: they are never fitted again."""
    try:
        old = store.read(lambda con: checkpoints.older(con, cluster, settings.learn.activations))
    except checkpoints.CheckpointDamaged as error:  # the next full fit begins it anew
        _log.warning("steps not folded", cluster=cluster, error=str(error))
        return
    if old is not None:
        rows = checkpoints.aged_rows(apply_partitions(old.aged, old.steps, memory))
        claim = checkpoints.in_parts(store, cluster, "", checkpoints.long(rows), {}, lambda con: None)

        def forget(con: DuckDBPyConnection) -> None:
            checkpoints.check_claim(con, claim)
            checkpoints.replace_old_partitions(con, cluster, old, rows, claim.entries)
            checkpoints.end_claim(con, cluster)

        store.write(forget)
