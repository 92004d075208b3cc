"""Exporters that reconstruct the service's metrics from the stored history. Each implements `SeriesExporter`."""

from collections import Counter, deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime
from itertools import pairwise
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc
from duckdb import DuckDBPyConnection

from featurestore.registry import snapshot_builder
from featurestore.snapshot import TABLES, Snapshot
from featurestore.store import decisions
from featurestore.store.queries import query_arrow
from featurestore.trial_records import TrialStatus
from jobs.export.openmetrics_writer import ExportSpan, OpenMetricsWriter
from jobs.metrics import cluster as metrics_cluster
from jobs.metrics import decision_outcomes, model, pipeline_health, trials
from jobs.metrics.exposition import model_families
from jobs.runtime.status_files import OutcomeStatus, SourceHealth

_Rows = list[tuple[Any, ...]]

_NODE_USAGE_METRICS = {
    "cpu_cores": "colocation_node_cpu_used_cores",
    "memory_bytes": "colocation_node_memory_used_bytes",
}

#: One row per series, with its times and values as lists.
_USAGE_SERIES = """
SELECT cluster, namespace, name, metric, list(epoch("at") ORDER BY "at") AS times,
    list(value ORDER BY "at") AS values
FROM usage
WHERE scope = $scope AND list_contains($metrics, metric)
    AND "at" >= make_timestamptz(($since * 1e6)::BIGINT) AND "at" < make_timestamptz(($until * 1e6)::BIGINT)
GROUP BY ALL ORDER BY ALL
"""

_NODE_SPECS = """
WITH measured AS (
    SELECT cluster, name AS node, epoch(min("at")) AS first FROM usage WHERE scope = 'node' GROUP BY ALL
), valid AS (
    SELECT s.*, CASE WHEN row_number() OVER (PARTITION BY s.cluster, s.node ORDER BY valid_from) = 1
        THEN least(epoch(valid_from), coalesce(first, epoch(valid_from))) ELSE epoch(valid_from) END AS begin,
        coalesce(epoch(valid_to), 'inf'::DOUBLE) AS until
    FROM node_specs AS s LEFT JOIN measured ON measured.cluster = s.cluster AND measured.node = s.node
)
SELECT cluster, node, node_type, ready, schedulable, cpu_cores, memory_bytes, begin, until
FROM valid WHERE begin < $until AND until > $since ORDER BY begin, node
"""


class NodeUsageExporter:
    """Exports the CPU and memory usage of nodes at the original sample times."""

    def read(self, con: DuckDBPyConnection, span: ExportSpan) -> pa.Table:
        """Read the CPU and memory usage samples of all nodes in the exported time range."""
        return _read_usage_series(con, span, "node", list(_NODE_USAGE_METRICS))

    def add(self, data: pa.Table, span: ExportSpan, writer: OpenMetricsWriter) -> None:
        """Add a CPU and a memory usage time series for each node to the OpenMetrics file."""
        families = {family.name: family for family in metrics_cluster.node_usage_metrics(())}
        for (cluster, _, node, metric), times, values in _iterate_series(data):
            writer.add_series(families[_NODE_USAGE_METRICS[metric]], (cluster, node), times, values)


class DriveUsageExporter:
    """Exports the busy ratio of drives at the original sample times."""

    def read(self, con: DuckDBPyConnection, span: ExportSpan) -> pa.Table:
        """Read the fraction of time that each drive was busy in the exported time range."""
        return _read_usage_series(con, span, "drive", ["busy_ratio"])

    def add(self, data: pa.Table, span: ExportSpan, writer: OpenMetricsWriter) -> None:
        """Add a utilization time series for each drive to the OpenMetrics file."""
        family = metrics_cluster.drive_utilization(())
        for (cluster, node, device, _), times, values in _iterate_series(data):
            writer.add_series(family, (cluster, node, device), times, values)


class NodeCapacityExporter:
    """Exports each node's allocatable resources, and the node counts by type and state.

    If a node has usage samples from before it was first listed, its first specification applies to that time too.
    """

    def read(self, con: DuckDBPyConnection, span: ExportSpan) -> _Rows:
        """Read the node specifications that were valid during the span."""
        return con.execute(_NODE_SPECS, {"since": span.since, "until": span.until}).fetchall()

    def add(self, data: _Rows, span: ExportSpan, writer: OpenMetricsWriter) -> None:
        """Add each node's allocatable CPU and memory, and the node counts, to the file at each sample time."""
        changes: list[Counter[tuple[str, ...]]] = [Counter() for _ in range(len(span.steps) + 1)]
        for cluster, node, kind, ready, schedulable, cpu, memory, begin, until in data:
            steps = span.step_indices(begin, until)
            size = {"cluster": cluster, "node": node, "cpu_cores": cpu, "memory_bytes": memory}
            writer.add(metrics_cluster.node_usage_metrics([size | _NO_USAGE]), span.steps[steps.start : steps.stop])
            key = (cluster, kind, metrics_cluster.node_state({"ready": ready, "schedulable": schedulable}))
            changes[steps.start][key] += 1
            changes[steps.stop][key] -= 1
        counts: Counter[tuple[str, ...]] = Counter()
        for step, change in zip(span.steps, changes, strict=False):
            counts.update(change)
            writer.add([metrics_cluster.node_counts({key: count for key, count in counts.items() if count})], [step])


class TrialGainExporter:
    """Exports the gain of each trial and its interval, as they were known at each sample time."""

    def __init__(self, statuses: Sequence[TrialStatus]) -> None:
        self._statuses = statuses

    def read(self, con: DuckDBPyConnection, span: ExportSpan) -> None:
        """Read nothing, because a trial's result contains its history."""

    def add(self, data: None, span: ExportSpan, writer: OpenMetricsWriter) -> None:
        """Repeat each estimate until the next one, and the last one until the latest analysis."""
        for status in self._statuses:
            if (result := status.result) is None:
                continue
            times = [*(point.at.timestamp() for point in result.history), result.at.timestamp()]
            for point, (since, until) in zip(result.history, pairwise(times), strict=True):
                if steps := span.steps_between(since, until):
                    writer.add(trials.estimate_metrics("gain", [(status.trial, point.gain)]), steps)


_NO_USAGE = dict.fromkeys(("cpu_used_cores", "memory_used_bytes"))


def _read_usage_series(con: DuckDBPyConnection, span: ExportSpan, scope: str, metrics: list[str]) -> pa.Table:
    values = {"scope": scope, "metrics": metrics, "since": span.since, "until": span.until}
    return query_arrow(con, _USAGE_SERIES, values)


def _iterate_series(data: pa.Table) -> Iterator[tuple[tuple[str, ...], list[float], list[float]]]:
    """Yield each time series of a table as its labels (cluster, namespace, name, metric), timestamps and values."""
    for batch in data.to_batches():
        times, values = (batch[column].flatten().to_numpy() for column in ("times", "values"))
        begin = 0
        for *labels, length in zip(
            *(batch[column].to_pylist() for column in ("cluster", "namespace", "name", "metric")),
            pc.list_value_length(batch["times"]).to_pylist(),
            strict=True,
        ):
            part = slice(begin, begin + length)
            begin += length
            yield tuple(labels), times[part].tolist(), values[part].tolist()


_HOUR_S = 3600.0


class ModelExporter:
    """Exports each trained model's slowdown estimates and function profiles for the time that it was current."""

    def __init__(self, max_series: int) -> None:
        self._max_series = max_series

    def read(self, con: DuckDBPyConnection, span: ExportSpan) -> list[tuple[Sequence[float], Snapshot]]:
        """Read each model that was active in the exported time range, with the sample times it covers."""
        return [
            (steps, snapshot_builder.build_model_snapshot(con, cluster, model))
            for since, until, model, cluster in _model_periods(con)
            if (steps := span.steps_between(since, until))
        ]

    def add(self, data: list[tuple[Sequence[float], Snapshot]], span: ExportSpan, writer: OpenMetricsWriter) -> None:
        """Add each trained model's metrics to the file at the sample times at which it was active."""
        for steps, snapshot in data:
            writer.add(model_families(snapshot, self._max_series), steps)


class LatencyExporter:
    """Exports hourly median and 95th percentile latencies for the time before a cluster's first model."""

    def __init__(self, max_series: int) -> None:
        self._max_series = max_series

    def read(self, con: DuckDBPyConnection, span: ExportSpan) -> list[tuple[Any, ...]]:
        """Read the hourly latency quantiles of the most active functions, by node type."""
        return con.execute(
            """
            WITH first AS (SELECT cluster, min(created) AS created FROM models GROUP BY cluster),
            ran AS (
                SELECT u.cluster, u.function, coalesce(s.node_type, '') AS node_type, u.latency_ms,
                    floor(epoch(u."end") / $hour) * $hour AS hour
                FROM activation_use AS u JOIN first ON first.cluster = u.cluster
                LEFT JOIN node_specs AS s ON s.cluster = u.cluster AND s.node = u.node AND s.valid_to IS NULL
                WHERE u.latency_ms > 0 AND u."end" < first.created AND epoch(u."end") >= $since
                    AND epoch(u."end") < $until AND u.node IS NOT NULL
            ), active AS (
                SELECT cluster, function FROM activation_use GROUP BY ALL
                ORDER BY count(*) DESC, function LIMIT $max_series
            )
            SELECT cluster, function, node_type, hour, epoch(first.created) AS created,
                quantile_cont(latency_ms, [0.5, 0.95]) AS quantiles
            FROM ran SEMI JOIN active USING (cluster, function) JOIN first USING (cluster)
            GROUP BY ALL ORDER BY hour, cluster, function, node_type
            """,
            {"since": span.since, "until": span.until, "hour": _HOUR_S, "max_series": self._max_series},
        ).fetchall()

    def add(self, data: list[tuple[Any, ...]], span: ExportSpan, writer: OpenMetricsWriter) -> None:
        """Add each function's hourly median and 95th percentile latency to the file at that hour's sample times."""
        for cluster, function, kind, hour, created, (median, high) in data:
            row = {"cluster": cluster, "function": function, "node_type": kind, "p50_ms": median, "p95_ms": high}
            steps = span.steps_between(max(hour, span.since), min(hour + _HOUR_S, created))
            writer.add([model.latency_quantiles([row])], steps)


def _model_periods(con: DuckDBPyConnection) -> list[tuple[float, float, str, str]]:
    """Return when each trained model was current: start and end in epoch seconds, model ID and cluster.

    Models that were rejected for being worse on hold-out data are skipped.
    """
    data: list[tuple[float, float, str, str]] = con.execute(
        """
        SELECT epoch(created), coalesce(epoch(lead(created) OVER (PARTITION BY cluster ORDER BY number)),
            'inf'::DOUBLE), model, cluster
        FROM models WHERE promoted OR coalesce(json_extract_string(metrics, '$.holdout.verdict'), '') <> 'worse'
        ORDER BY cluster, number
        """
    ).fetchall()
    return data


_HOURS_WITH_OUTCOMES = 'SELECT DISTINCT floor(epoch("at") / 3600) FROM decision_outcomes WHERE epoch("at") < $until'


class DecisionExporter:
    """Exports cumulative decision counts by mode, outcome and reason."""

    def __init__(self) -> None:
        self._counts: Counter[tuple[str, str, str]] = Counter()

    def read(self, con: DuckDBPyConnection, span: ExportSpan) -> list[tuple[Any, ...]]:
        """Read the time, mode, outcome and reason of each webhook decision in the exported time range."""
        return con.execute(
            """
            SELECT epoch("at"), mode, outcome, coalesce(nullif(json_extract_string(document, '$.cause'), ''), 'none')
            FROM decisions WHERE epoch("at") >= $since AND epoch("at") < $until ORDER BY "at"
            """,
            {"since": span.since, "until": span.until},
        ).fetchall()

    def add(self, data: list[tuple[Any, ...]], span: ExportSpan, writer: OpenMetricsWriter) -> None:
        """Add the cumulative counts of webhook decisions to the file at each sample time."""
        span.replay(
            data, self._count, lambda step: writer.add([decision_outcomes.decision_counts(self._counts)], [step])
        )

    def _count(self, at: float, mode: str, outcome: str, reason: str) -> None:
        self._counts[mode, outcome, reason] += 1


class OutcomeExporter:
    """Exports, for each hour, how many pods had landed on a recommended node so far, and their relative latency."""

    def read(self, con: DuckDBPyConnection, span: ExportSpan) -> list[tuple[float, list[OutcomeStatus]]]:
        """Summarise, for each hour, whether earlier pods landed on a recommended node and how fast they ran.

        The previous summary is reused if no decisions were added.
        """
        hours_with_decisions = {
            hour for (hour,) in con.execute(_HOURS_WITH_OUTCOMES, {"until": span.until}).fetchall()
        }
        summaries: list[tuple[float, list[OutcomeStatus]]] = []
        for hour in sorted({step // _HOUR_S for step in span.steps}):
            if not summaries or hour - 1 in hours_with_decisions:
                table = decisions.summarize_outcomes(con, datetime.fromtimestamp(hour * _HOUR_S, UTC))
                summary = [OutcomeStatus(**row) for row in table.to_pylist()]
            else:
                summary = summaries[-1][1]
            summaries.append((hour, summary))
        return summaries

    def add(
        self, summaries: list[tuple[float, list[OutcomeStatus]]], span: ExportSpan, writer: OpenMetricsWriter
    ) -> None:
        """Add each hour's counts of followed and ignored recommendations, and their latency ratios, to the file."""
        for hour, summary in summaries:
            writer.add(
                decision_outcomes.outcome_metrics(summary), span.steps_between(hour * _HOUR_S, (hour + 1) * _HOUR_S)
            )


@dataclass(slots=True)
class _SourceState:
    success: float | None = None
    attempt: float | None = None
    outcome: str = ""
    reason: str = ""
    refused: int = 0
    rows: int = 0
    errors: int = 0


class SourceHealthExporter:
    """Exports the health of each data source, derived from the recorded job runs."""

    def __init__(self) -> None:
        self._states: dict[tuple[str, str], _SourceState] = {}

    def read(self, con: DuckDBPyConnection, span: ExportSpan) -> list[tuple[Any, ...]]:
        """Read the collection and training runs that finished in the exported time range."""
        return con.execute(
            """
            SELECT epoch(finished), cluster, source, "rows", refused, outcome, reason FROM runs
            WHERE epoch(finished) >= $since AND epoch(finished) < $until ORDER BY finished, started
            """,
            {"since": span.since, "until": span.until},
        ).fetchall()

    def add(self, data: list[tuple[Any, ...]], span: ExportSpan, writer: OpenMetricsWriter) -> None:
        """Add each data source's last success, row count and error count to the file at each sample time."""

        def add(step: float) -> None:
            writer.add(
                pipeline_health.source_metrics([self._health(*key) for key in sorted(self._states)], step), [step]
            )

        span.replay(data, self._apply_run, add)

    def _apply_run(
        self, at: float, cluster: str, source: str, count: int, refused: int, outcome: str, reason: str
    ) -> None:
        state = self._states.setdefault((cluster, source), _SourceState())
        state.attempt, state.outcome, state.reason, state.refused = at, outcome, reason, refused
        state.rows += count
        if outcome != "failed":
            state.success = at
        if outcome != "ok":
            state.errors += 1

    def _health(self, cluster: str, source: str) -> SourceHealth:
        state = self._states[cluster, source]
        return SourceHealth(
            cluster,
            source,
            state.success,
            state.attempt,
            state.outcome,
            state.reason,
            state.refused,
            None,
            state.rows,
            state.errors,
        )


#: Like the region operator, average over the last ten drains or resets.
_MEAN_WINDOW = 10


@dataclass(slots=True)
class _SpanHistory:
    last: float | None = None
    sequence: int | None = None
    spans: deque[float] = field(default_factory=lambda: deque(maxlen=_MEAN_WINDOW))

    def mean(self) -> int | None:
        return round(sum(self.spans) / len(self.spans)) if self.spans else None


class RegionExporter:
    """Exports the mean duration, latest time and sequence ID of stream jobs' checkpoints (drains) and resets."""

    def __init__(self) -> None:
        self._histories: dict[tuple[str, str, str, int], dict[str, _SpanHistory]] = {}

    def read(self, con: DuckDBPyConnection, span: ExportSpan) -> list[tuple[Any, ...]]:
        """Read the checkpoints (drains) and resets of stream jobs that ended in the exported time range."""
        return con.execute(
            """
            SELECT epoch(ended), cluster, namespace, stream_job, region, kind, seq_id,
                1000 * (epoch(ended) - epoch(started))
            FROM region_spans WHERE epoch(ended) >= $since AND epoch(ended) < $until ORDER BY ended
            """,
            {"since": span.since, "until": span.until},
        ).fetchall()

    def add(self, data: list[tuple[Any, ...]], span: ExportSpan, writer: OpenMetricsWriter) -> None:
        """Add the checkpoint and reset metrics of each consistent region to the file at each sample time."""
        if data or self._histories:
            span.replay(
                data, self._apply_span, lambda step: writer.add(metrics_cluster.region_metrics(self._table()), [step])
            )

    def _apply_span(
        self,
        at: float,
        cluster: str,
        namespace: str,
        job: str,
        region: int,
        kind: str,
        sequence: int,
        duration_ms: float,
    ) -> None:
        histories = self._histories.setdefault(
            (cluster, namespace, job, region), {"drain": _SpanHistory(), "reset": _SpanHistory()}
        )
        history = histories[kind]
        history.last, history.sequence = at, sequence
        history.spans.append(duration_ms)

    def _table(self) -> pa.Table:
        rows: list[dict[str, Any]] = []
        for (cluster, namespace, job, region), histories in sorted(self._histories.items()):
            row = {"cluster": cluster, "namespace": namespace, "stream_job": job, "region": region, "state": ""}
            drain, reset = histories["drain"], histories["reset"]
            row |= {
                "average_drain_ms": drain.mean(),
                "average_reset_ms": reset.mean(),
                "last_consistent_at": _utc(drain.last),
                "last_reset_at": _utc(reset.last),
                "last_completed_drain": drain.sequence,
                "last_completed_reset": reset.sequence,
            }
            rows.append(row)
        schema = TABLES["regions"]
        return pa.Table.from_pylist([dict.fromkeys(schema.names) | row for row in rows], schema)


def _utc(at: float | None) -> datetime | None:
    return None if at is None else datetime.fromtimestamp(at, UTC)
