"""Choose the training period in a Parquet export, load its activations and group them by function."""

import pickle
from datetime import UTC, datetime, timedelta
from typing import Any

import pyarrow as pa

from featurestore.arrow_conversion import unique_strings
from featurestore.profiles import function_profiles
from featurestore.schemas import ASSIGNMENT_BLOCK_US, ASSIGNMENT_WARM_UP_US, OTHER_PODS, OTHER_PODS_MARGIN
from featurestore.training.engines.base import PeriodSpec, TrainingData, TrainingOptions
from featurestore.training.engines.time_partitions import DAY
from featurestore.training.spark import parquet_reader, task_helpers, worker
from featurestore.training.spark.parquet_reader import ExportReader
from featurestore.training.spark.serialization import DDL, iter_payloads
from featurestore.training.spark.worker import bind_task
from pipeline.errors import BadInput

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
#: Approximate number of activations per task. Small inputs still get `_MIN_GROUPS_PER_CORE` groups per core.
ROWS_PER_FUNCTION_GROUP, _ROWS_PER_NODE_GROUP = 250_000, 500_000
_MIN_GROUPS_PER_CORE = 4
#: Functions are hashed to this many keys per core before the number of activations is known.
_KEYS_PER_CORE = 64
#: Share of the store's activations that an export may lack, because some records always arrive late.
_MAX_MISSING_SHARE = 0.01
#: `ClusterEvents` indexes activations with 32-bit integers.
MAX_ACTIVATIONS = 2**31 - 1


def count_groups(n_rows: int, rows_per_group: int, cores: int) -> int:
    """Return how many Spark tasks to use for about `rows_per_group` rows each, but at least a few per core."""
    return max(_MIN_GROUPS_PER_CORE * cores, -(-n_rows // rows_per_group))


def load_window(
    export: ExportReader, spec: PeriodSpec, options: TrainingOptions, cores: int
) -> tuple[worker.TaskContext, TrainingData, Any, tuple[int, int]]:
    """Load the activations of the training period.

    Returns:
        The task context, the training data without its large tables, the activations as cached batches (to be
        released with `unpersist`), and the number of activations and of composites among them.

    Raises:
        BadInput: If the export has no activations, too many, or far fewer than the store.
    """
    since, until, export_end = _window_bounds(export, spec)
    first = since
    for _ in range(2):  # first the period's activations, then their co-runners
        [earliest] = (
            export.read_table("activations", _format_day(since - DAY), _format_day(first))
            .filter(
                f"start >= timestamp_micros({since - DAY}) AND start < timestamp_micros({min(first, until)}) AND"
                " NOT composite AND unix_micros(coalesce(end, start)) + CASE WHEN end IS NULL THEN"
                f" coalesce(timeout_ms, 0) * 1000 ELSE 0 END >= {first}"
            )
            .selectExpr("unix_micros(min(start))")
            .first()
        )
        first = min(first, earliest) if earliest is not None else first
    block_start = first // ASSIGNMENT_BLOCK_US * ASSIGNMENT_BLOCK_US
    in_block = f"unix_micros(start) BETWEEN {block_start} AND {block_start + 2 * ASSIGNMENT_BLOCK_US - 1}"
    nearby = export.read_table("activations", _format_day(block_start), _format_day(block_start + DAY))
    if not nearby.filter(f"{in_block} AND NOT composite AND node IS NULL").isEmpty():
        first = block_start - ASSIGNMENT_WARM_UP_US
    low = max(first - 2 * options.step_us, since - DAY)
    small, large = export.read_files("activations", _format_day(low))
    within = f"start >= timestamp_micros({low}) AND start < timestamp_micros({until})"
    large = large.filter(within).selectExpr(
        f"{parquet_reader.function_group_sql('function', _KEYS_PER_CORE * cores)} AS key", "*"
    )
    activations = task_helpers.persist_on_disk(
        small.mapInArrow(
            bind_task(parquet_reader.pack_activation_files, since=low, until=until, groups=_KEYS_PER_CORE * cores),
            DDL,
        ).unionByName(large.mapInArrow(bind_task(worker.pack_table, part="activations"), DDL))
    )
    summaries = [
        pickle.loads(body)
        for body in iter_payloads(
            activations.filter(f"part = '{worker.SUMMARY_PART}'").toArrow(), worker.SUMMARY_PART
        )
    ]
    count, composites = (sum(summary[name] for summary in summaries) for name in ("count", "composites"))
    if count == composites:
        raise BadInput(f"{export.location}: cluster {spec.cluster!r} has only composite activations")
    if count - composites > MAX_ACTIVATIONS:
        raise BadInput(
            f"{export.location}: {count - composites:,} activations exceed the limit of {MAX_ACTIVATIONS:,} per fit;"
            " shorten learn.period"
        )
    names = {name: pa.chunked_array([summary[name] for summary in summaries]) for name in worker.CODED_COLUMNS}
    specs = export.collect_table("nodes")
    placement_nodes = export.read_table("placements").select("node").distinct().toArrow()
    context = worker.TaskContext(
        functions=unique_strings(names["function"]),
        nodes=unique_strings(specs["node"], names["node"], placement_nodes["node"]),
        node_types=unique_strings(specs["node_type"], names["node_type"]),
        specs=specs,
        since=since,
        until=until,
        options=options,
        n_node_groups=count_groups(count, _ROWS_PER_NODE_GROUP, cores),
    )
    empty = pa.table({})
    data = TrainingData(
        activations=empty,
        placements=empty,
        nodes=specs,
        usage=empty,
        declared=export.collect_table("declared"),
        workflows=export.collect_table("workflows"),
        since=since,
        until=until,
        complete_until=_complete_until(export, spec, (low, until, export_end), count - composites),
        lineage=export.collect_table("lineage"),
        other_pods=_collect_other_pods(export, low, until),
    )
    return context, data, activations, (count, composites)


def _collect_other_pods(export: ExportReader, since: int, until: int) -> pa.Table:
    """Return the usage windows around a time range that belong to pods that never served a function."""
    margin = OTHER_PODS_MARGIN // timedelta(microseconds=1)
    function_pods = (
        export.read_table("placements")
        .filter("function IS NOT NULL")
        .selectExpr("if(namespace = '', pod, concat(namespace, '/', pod)) AS pod")
    )
    windows = export.read_table("windows", _format_day(since - margin)).filter(
        f"time >= timestamp_micros({since - margin}) AND time < timestamp_micros({until + margin})"
    )
    return windows.join(function_pods, "pod", "left_anti").select(*OTHER_PODS.names).toArrow().cast(OTHER_PODS)


def _complete_until(export: ExportReader, spec: PeriodSpec, times: tuple[int, int, int], count: int) -> int:
    """Return the time up to which the Parquet export has all activations, so that they can be committed.

    Later activations are left to the next incremental training run, which reads them from the database. `times` holds
    the start and end of the loaded time range, and the end of the export. `count` is the number of activations
    loaded.

    Raises:
        BadInput: If the export lacks too many of the activations that the database has.
    """
    low, until, export_end = times
    complete_until = (export_end if spec.count_stored(export_end, until) else until) - spec.lag
    if (n_missing := spec.count_stored(low, complete_until) - count) > _MAX_MISSING_SHARE * count:
        raise BadInput(
            f"{export.location}: at least {n_missing:,} of the period's stored activations are missing;"
            " export again (colocate export parquet)"
        )
    return complete_until


def _window_bounds(export: ExportReader, spec: PeriodSpec) -> tuple[int, int, int]:
    """Return the start and end of the time range to train on, and the time at which the Parquet export ends.

    The search for the newest activation tries the last day first, to avoid a full scan. Activations that start in the
    future come from a wrong clock and are ignored.
    """
    condition = f"start >= timestamp_micros({spec.min_start}) AND start <= timestamp_micros({spec.now})"
    for days in (_format_day(spec.now - DAY), None):
        [newest] = (
            export.read_table("activations", days).filter(condition).selectExpr("unix_micros(max(start))").first()
        )
        if newest is not None:
            break
    if newest is None:
        raise BadInput(f"{export.location}: no activations of cluster {spec.cluster!r}; run colocate export parquet")
    export_end = int(newest) + 1_000_000
    until = export_end if newest < spec.now - spec.length else spec.now
    return (until if spec.collected else min(export_end, until)) - spec.length, until, export_end


def group_by_function(
    export: ExportReader, activations: Any, context: worker.TaskContext, n_groups: int, cores: int
) -> Any:
    """Build a Spark DataFrame of serialized activations, pod placements and pod usage samples.

    Each row's key is a hash of the function name modulo `n_groups`, so that one task gets all data of a function.
    """
    function_pods = export.read_table("placements").filter(
        f"started < timestamp_micros({context.until}) AND"
        f" coalesce(ended, timestamp_micros({context.until})) > timestamp_micros({context.since - 2 * DAY})"
        " AND function IS NOT NULL"
    )
    key = f"{parquet_reader.function_group_sql('function', _KEYS_PER_CORE * cores)} % {n_groups}"
    function_pods = function_pods.selectExpr(f"{key} AS key", "*")
    referenced_pods = (
        export.read_table("activations", _format_day(context.since - DAY))
        .filter(f"NOT composite AND pod IS NOT NULL AND node IS NULL AND start < timestamp_micros({context.until})")
        .selectExpr(f"{key} AS of", "pod")
        .distinct()
        .join(function_pods, "pod")
        .filter("key <> of")
        .drop("key")
        .withColumnRenamed("of", "key")
    )
    pods = function_pods.unionByName(referenced_pods)
    metrics = ", ".join(f"'{name}'" for name in sorted(_usage_metrics()))
    samples = (
        export.read_table("usage", _format_day(context.since - 2 * DAY))
        .filter(f"metric IN ({metrics}) AND at < timestamp_micros({context.until})")
        .join(pods.selectExpr("key", "namespace", "pod AS name").distinct(), ["namespace", "name"])
    )
    packed = activations.filter(f"part <> '{worker.SUMMARY_PART}'").selectExpr(
        f"key % {n_groups} AS key", "part", "body"
    )
    for part, rows in (("placements", pods), ("usage", samples)):
        packed = packed.unionByName(rows.mapInArrow(bind_task(worker.pack_table, part=part), DDL))
    return packed


def _usage_metrics() -> set[str]:
    profile_metrics = {metric for metrics in function_profiles.AMOUNT_METRICS.values() for metric in metrics}
    return profile_metrics | {"cpu_throttled", "memory_pressure"}


def _format_day(us: int) -> str:
    return f"{(_EPOCH + timedelta(microseconds=us)).date()}"
