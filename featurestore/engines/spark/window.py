"""What of an export a fit on Spark learns from: the window, who is in it, and what is attributed together."""

import pickle
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Any

import pyarrow as pa

from featurestore.arrow import unique_strings
from featurestore.engines.base import TrainingData, TrainingOptions
from featurestore.engines.partitions import DAY
from featurestore.engines.spark import reader, tasks, worker
from featurestore.engines.spark.reader import ExportReader
from featurestore.engines.spark.shuffle import DDL, iter_payloads
from featurestore.engines.spark.worker import bind_task
from featurestore.features import profiles
from pipeline.errors import BadInput

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
#: Runs in a group of functions and of nodes, about: what a task holds. There are as many groups a core as `_SPREAD`
#: even where that makes them smaller.
ROWS_PER_FUNCTION_GROUP, _ROWS_PER_NODE_GROUP = 250_000, 500_000
_MIN_GROUPS_PER_CORE = 4
#: So many keys a core are given to functions before it is known how many activations there are.
_KEYS_PER_CORE = 64
#: An export may lack this share of what the store has of its time: some records always come late.
_MAX_MISSING_SHARE = 0.01
#: The driver numbers all runs of the window with four bytes (`concurrency.Events`).
MAX_ACTIVATIONS = 2**31 - 1


@dataclass(frozen=True, slots=True)
class ExportWindow:
    """Which *cluster* of the export at *place* is learned from: the last *window* (microseconds) up to *until*, None:
    up to its newest activation; where nothing is *collected* the last that is there. Days that end *lag* before that
    are folded for good. What started before *first* is of a clock that was centuries behind. *stored* counts
    the activations, composites apart, that the store has of starts from one time to another: exports grow old."""

    location: str
    cluster: str
    window: int
    until: int | None
    lag: int
    min_start: int
    collected: bool = True
    count_stored: Callable[[int, int], int] = lambda since, until: 0


def count_groups(runs: int, each: int, cores: int) -> int:
    """Return into how many groups of about *each* so many *runs* are put."""
    return max(_MIN_GROUPS_PER_CORE * cores, -(-runs // each))


def load_window(
    export: ExportReader, asked: ExportWindow, options: TrainingOptions, cores: int
) -> tuple[worker.TaskContext, TrainingData, Any, tuple[int, int]]:
    """Return what all steps are given, the inputs without what is large, the activations, and how many there are,
    composites apart. The activations are parcels, read once and kept (`unpersist`): files are many and small."""
    since, until, ended = _window_bounds(export, asked)
    first = since
    for _ in range(2):  # all that ended since, and all that they ran beside: as `store.states.reach` reads
        [begun] = (
            export.read_table("activations", _format_day(since - DAY), _format_day(first))
            .filter(
                f"start >= timestamp_micros({since - DAY}) AND start < timestamp_micros({min(first, until)}) AND"
                " NOT composite AND unix_micros(coalesce(end, start)) + CASE WHEN end IS NULL THEN"
                f" coalesce(timeout_ms, 0) * 1000 ELSE 0 END >= {first}"
            )
            .selectExpr("unix_micros(min(start))")
            .first()
        )
        first = min(first, begun) if begun is not None else first
    low = max(first - 2 * options.step_us, since - DAY)
    small, large = export.read_files("activations", _format_day(low))
    within = f"start >= timestamp_micros({low}) AND start < timestamp_micros({until})"
    large = large.filter(within).selectExpr(
        f"{reader.function_group_sql('function', _KEYS_PER_CORE * cores)} AS key", "*"
    )
    activations = tasks.persist_on_disk(
        small.mapInArrow(
            bind_task(reader.pack_activation_files, since=low, until=until, groups=_KEYS_PER_CORE * cores), DDL
        ).unionByName(large.mapInArrow(bind_task(worker.pack_table, part="activations"), DDL))
    )
    said = [
        pickle.loads(body)
        for body in iter_payloads(
            activations.filter(f"part = '{worker.SUMMARY_PART}'").toArrow(), worker.SUMMARY_PART
        )
    ]
    count, composites = (sum(each[name] for each in said) for name in ("count", "composites"))
    if count == composites:
        raise BadInput(f"{asked.location}: no activations of cluster {asked.cluster!r} but those of compositions")
    if count - composites > MAX_ACTIVATIONS:
        raise BadInput(
            f"{asked.location}: {count - composites:,} activations in the window, of {MAX_ACTIVATIONS:,} that one fit takes;"
            " shorten learn.window"
        )
    names = {name: pa.chunked_array([each[name] for each in said]) for name in worker.CODED_COLUMNS}
    specs = export.collect_table("nodes")
    there = export.read_table("placements").select("node").distinct().toArrow()
    given = worker.TaskContext(
        functions=unique_strings(names["function"]),
        nodes=unique_strings(specs["node"], names["node"], there["node"]),
        node_types=unique_strings(specs["node_type"], names["node_type"]),
        specs=specs,
        since=since,
        until=until,
        options=options,
        n_node_groups=count_groups(count, _ROWS_PER_NODE_GROUP, cores),
    )
    none = pa.table({})
    inputs = TrainingData(
        activations=none,
        placements=none,
        nodes=specs,
        usage=none,
        declared=export.collect_table("declared"),
        workflows=export.collect_table("workflows"),
        since=since,
        until=until,
        settled=_complete_until(asked, (low, until, ended), count - composites),
    )
    return given, inputs, activations, (count, composites)


def _complete_until(asked: ExportWindow, times: tuple[int, int, int], count: int) -> int:
    """Return up to when days are folded for good: none that the store has more of, or nobody would learn that.

    *times*: from when and until when so many activations were read, and where the export ends. Raises `BadInput`
    where it lacks what the store has of before that.
    """
    low, until, ended = times
    settled = (ended if asked.count_stored(ended, until) else until) - asked.lag
    if (lacking := asked.count_stored(low, settled) - count) > _MAX_MISSING_SHARE * count:
        raise BadInput(
            f"{asked.location}: lacks at least {lacking:,} of the activations that the store has of the window;"
            " export again (colocate export parquet)"
        )
    return settled


def _window_bounds(export: ExportReader, asked: ExportWindow) -> tuple[int, int, int]:
    """Return where the window begins and ends (as `store.windows.window`): it ends as *asked*, or after the newest
    activation where that is older than the window. And where the export ends.

    Newest is sought among the last days first, which is a part of the export. What started later than asked is of a
    clock that is ahead, and must not hide a history that ended long ago.
    """
    told = f"start >= timestamp_micros({asked.min_start})"
    told += "" if asked.until is None else f" AND start <= timestamp_micros({asked.until})"
    for days in [None] if asked.until is None else [_format_day(asked.until - DAY), None]:
        [newest] = export.read_table("activations", days).filter(told).selectExpr("unix_micros(max(start))").first()
        if newest is not None:
            break
    if newest is None:
        raise BadInput(f"{asked.location}: no activations of cluster {asked.cluster!r} (colocate export parquet)")
    ended = int(newest) + 1_000_000
    until = ended if asked.until is None or newest < asked.until - asked.window else asked.until
    return (until if asked.collected else min(ended, until)) - asked.window, until, ended


def group_by_function(
    export: ExportReader, activations: Any, given: worker.TaskContext, number: int, cores: int
) -> Any:
    """Return parcels of the *activations*, pods and samples of the functions, put into so many groups."""
    lives = export.read_table("placements").filter(
        f"started < timestamp_micros({given.until}) AND"
        f" coalesce(ended, timestamp_micros({given.until})) > timestamp_micros({given.since - 2 * DAY})"
        " AND function IS NOT NULL"
    )
    key = f"{reader.function_group_sql('function', _KEYS_PER_CORE * cores)} % {number}"
    lives = lives.selectExpr(f"{key} AS key", "*")
    named = (
        export.read_table("activations", _format_day(given.since - DAY))
        .filter(f"NOT composite AND pod IS NOT NULL AND node IS NULL AND start < timestamp_micros({given.until})")
        .selectExpr(f"{key} AS of", "pod")
        .distinct()
        .join(lives, "pod")
        .filter("key <> of")
        .drop("key")
        .withColumnRenamed("of", "key")
    )
    pods = lives.unionByName(named)
    metrics = ", ".join(f"'{name}'" for name in sorted(_usage_metrics()))
    samples = (
        export.read_table("usage", _format_day(given.since - 2 * DAY))
        .filter(f"metric IN ({metrics}) AND at < timestamp_micros({given.until})")
        .join(pods.selectExpr("key", "namespace", "pod AS name").distinct(), ["namespace", "name"])
    )
    packed = activations.filter(f"part <> '{worker.SUMMARY_PART}'").selectExpr(
        f"key % {number} AS key", "part", "body"
    )
    for part, rows in (("placements", pods), ("usage", samples)):
        packed = packed.unionByName(rows.mapInArrow(bind_task(worker.pack_table, part=part), DDL))
    return packed


def _usage_metrics() -> set[str]:
    return {metric for own in profiles.AMOUNT_METRICS.values() for metric in own} | {
        "cpu_throttled",
        "memory_pressure",
    }


def _format_day(us: int) -> str:
    return f"{(_EPOCH + timedelta(microseconds=us)).date()}"
