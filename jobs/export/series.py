"""Use and size of nodes, and how busy drives were, as they were measured.

What each model that is kept said, for as long as it was the newest; and, before the first, how fast runs were.

Decisions as they added up, and what became of those made until then.

How the sources fared: what was asked and given, run by run.

Drains and resets of consistent regions; the states between them are not stored.
"""

from collections import Counter, deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc
from duckdb import DuckDBPyConnection

from featurestore.registry import snapshot_builder
from featurestore.snapshot import TABLES, Snapshot
from featurestore.store import decisions
from featurestore.store.queries import query_arrow
from jobs.export.writer import ExportSpan, OpenMetricsWriter
from jobs.metrics import cluster as metrics_cluster
from jobs.metrics import model, pipeline, webhook
from jobs.metrics.exposition import model_families
from jobs.runtime.status import OutcomeStatus, SourceHealth

_Rows = list[tuple[Any, ...]]

_NODE_USAGE_METRICS = {
    "cpu_cores": "colocation_node_cpu_used_cores",
    "memory_bytes": "colocation_node_memory_used_bytes",
}

#: One row a series: its times and values as lists.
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
    """Adds the measured load of nodes, at the times of the samples."""

    def read(self, con: DuckDBPyConnection, span: ExportSpan) -> pa.Table:
        return _read_usage_series(con, span, "node", list(_NODE_USAGE_METRICS))

    def add(self, found: pa.Table, span: ExportSpan, page: OpenMetricsWriter) -> None:
        families = {family.name: family for family in metrics_cluster.node_usage_metrics(())}
        for (cluster, _, node, metric), times, values in _iterate_series(found):
            page.add_series(families[_NODE_USAGE_METRICS[metric]], (cluster, node), times, values)


class DriveUsageExporter:
    """Adds how busy drives were, at the times of the samples."""

    def read(self, con: DuckDBPyConnection, span: ExportSpan) -> pa.Table:
        return _read_usage_series(con, span, "drive", ["busy_ratio"])

    def add(self, found: pa.Table, span: ExportSpan, page: OpenMetricsWriter) -> None:
        family = metrics_cluster.drive_utilization(())
        for (cluster, node, device, _), times, values in _iterate_series(found):
            page.add_series(family, (cluster, node, device), times, values)


class NodeCapacityExporter:
    """Adds what nodes have, and how many there were of each type and state, at the steps.

    A node that was measured before it was first listed is taken for what it was listed as.
    """

    def read(self, con: DuckDBPyConnection, span: ExportSpan) -> _Rows:
        return con.execute(_NODE_SPECS, {"since": span.since, "until": span.until}).fetchall()

    def add(self, found: _Rows, span: ExportSpan, page: OpenMetricsWriter) -> None:
        came: list[Counter[tuple[str, ...]]] = [Counter() for _ in range(len(span.steps) + 1)]
        for cluster, node, kind, ready, schedulable, cpu, memory, begin, until in found:
            steps = span.step_indices(begin, until)
            size = {"cluster": cluster, "node": node, "cpu_cores": cpu, "memory_bytes": memory}
            page.add(metrics_cluster.node_usage_metrics([size | _NO_USAGE]), span.steps[steps.start : steps.stop])
            key = (cluster, kind, metrics_cluster.node_state({"ready": ready, "schedulable": schedulable}))
            came[steps.start][key] += 1
            came[steps.stop][key] -= 1
        there: Counter[tuple[str, ...]] = Counter()
        for step, change in zip(span.steps, came, strict=False):
            there.update(change)
            page.add([metrics_cluster.node_counts({key: count for key, count in there.items() if count})], [step])


_NO_USAGE = dict.fromkeys(("cpu_used_cores", "memory_used_bytes"))


def _read_usage_series(con: DuckDBPyConnection, span: ExportSpan, scope: str, metrics: list[str]) -> pa.Table:
    values = {"scope": scope, "metrics": metrics, "since": span.since, "until": span.until}
    return query_arrow(con, _USAGE_SERIES, values)


def _iterate_series(found: pa.Table) -> Iterator[tuple[tuple[str, ...], list[float], list[float]]]:
    """Yield cluster, namespace, name and metric, the times and the values of each series of `_MEASURED`."""
    for batch in found.to_batches():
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
    """Adds the pairs, functions and figures of every model at the steps from its creation to that of the next."""

    def __init__(self, most: int) -> None:
        self._max_series = most

    def read(self, con: DuckDBPyConnection, span: ExportSpan) -> list[tuple[Sequence[float], Snapshot]]:
        return [
            (steps, snapshot_builder.build_model_snapshot(con, cluster, model))
            for since, until, model, cluster in _model_periods(con)
            if (steps := span.steps_between(since, until))
        ]

    def add(self, found: list[tuple[Sequence[float], Snapshot]], span: ExportSpan, page: OpenMetricsWriter) -> None:
        for steps, snapshot in found:
            page.add(model_families(snapshot, self._max_series), steps)


class LatencyExporter:
    """Adds medians and 95th percentiles of runs, hour by hour, by node type, from before a cluster's first model."""

    def __init__(self, most: int) -> None:
        self._max_series = most

    def read(self, con: DuckDBPyConnection, span: ExportSpan) -> list[tuple[Any, ...]]:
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
                SELECT cluster, function FROM activation_use GROUP BY ALL ORDER BY count(*) DESC, function LIMIT $most
            )
            SELECT cluster, function, node_type, hour, epoch(first.created) AS created,
                quantile_cont(latency_ms, [0.5, 0.95]) AS quantiles
            FROM ran SEMI JOIN active USING (cluster, function) JOIN first USING (cluster)
            GROUP BY ALL ORDER BY hour, cluster, function, node_type
            """,
            {"since": span.since, "until": span.until, "hour": _HOUR_S, "most": self._max_series},
        ).fetchall()

    def add(self, found: list[tuple[Any, ...]], span: ExportSpan, page: OpenMetricsWriter) -> None:
        for cluster, function, kind, hour, created, (median, high) in found:
            row = {"cluster": cluster, "function": function, "node_type": kind, "p50_ms": median, "p95_ms": high}
            steps = span.steps_between(max(hour, span.since), min(hour + _HOUR_S, created))
            page.add([model.latency_quantiles([row])], steps)


def _model_periods(con: DuckDBPyConnection) -> list[tuple[float, float, str, str]]:
    """Return from when until when (epoch seconds) each model was the newest that was not held back."""
    found: list[tuple[float, float, str, str]] = con.execute(
        """
        SELECT epoch(created), coalesce(epoch(lead(created) OVER (PARTITION BY cluster ORDER BY number)),
            'inf'::DOUBLE), model, cluster
        FROM models WHERE promoted OR coalesce(json_extract_string(metrics, '$.holdout.verdict'), '') <> 'worse'
        ORDER BY cluster, number
        """
    ).fetchall()
    return found


_HOUR_DECIDED = 3600
_HOURS_WITH_OUTCOMES = 'SELECT DISTINCT floor(epoch("at") / 3600) FROM decision_outcomes WHERE epoch("at") < $until'


class DecisionExporter:
    """Adds the number of decisions by mode, outcome and reason, counted from the oldest that is stored."""

    def __init__(self) -> None:
        self._counts: Counter[tuple[str, str, str]] = Counter()

    def read(self, con: DuckDBPyConnection, span: ExportSpan) -> list[tuple[Any, ...]]:
        return con.execute(
            """
            SELECT epoch("at"), mode, outcome, coalesce(nullif(json_extract_string(document, '$.cause'), ''), 'none')
            FROM decisions WHERE epoch("at") >= $since AND epoch("at") < $until ORDER BY "at"
            """,
            {"since": span.since, "until": span.until},
        ).fetchall()

    def add(self, found: list[tuple[Any, ...]], span: ExportSpan, page: OpenMetricsWriter) -> None:
        span.replay(found, self._count, lambda step: page.add([webhook.decision_counts(self._counts)], [step]))

    def _count(self, at: float, mode: str, outcome: str, reason: str) -> None:
        self._counts[mode, outcome, reason] += 1


class OutcomeExporter:
    """Adds, for each hour, what became of the decisions made before it."""

    def read(self, con: DuckDBPyConnection, span: ExportSpan) -> list[tuple[float, list[OutcomeStatus]]]:
        made = {hour for (hour,) in con.execute(_HOURS_WITH_OUTCOMES, {"until": span.until}).fetchall()}
        found: list[tuple[float, list[OutcomeStatus]]] = []
        for hour in sorted({step // _HOUR_DECIDED for step in span.steps}):
            if not found or hour - 1 in made:
                table = decisions.summarize_outcomes(con, datetime.fromtimestamp(hour * _HOUR_DECIDED, UTC))
                known = [OutcomeStatus(**row) for row in table.to_pylist()]
            else:
                known = found[-1][1]
            found.append((hour, known))
        return found

    def add(self, found: list[tuple[float, list[OutcomeStatus]]], span: ExportSpan, page: OpenMetricsWriter) -> None:
        for hour, known in found:
            page.add(
                webhook.outcome_metrics(known), span.steps_between(hour * _HOUR_DECIDED, (hour + 1) * _HOUR_DECIDED)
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
    """Adds the state of every source at the steps, from the runs until then."""

    def __init__(self) -> None:
        self._states: dict[tuple[str, str], _SourceState] = {}

    def read(self, con: DuckDBPyConnection, span: ExportSpan) -> list[tuple[Any, ...]]:
        return con.execute(
            """
            SELECT epoch(finished), cluster, source, "rows", refused, outcome, reason FROM runs
            WHERE epoch(finished) >= $since AND epoch(finished) < $until ORDER BY finished, started
            """,
            {"since": span.since, "until": span.until},
        ).fetchall()

    def add(self, found: list[tuple[Any, ...]], span: ExportSpan, page: OpenMetricsWriter) -> None:
        def add(step: float) -> None:
            page.add(pipeline.source_metrics([self._health(*key) for key in sorted(self._states)], step), [step])

        span.replay(found, self._apply_run, add)

    def _apply_run(
        self, at: float, cluster: str, source: str, count: int, refused: int, outcome: str, reason: str
    ) -> None:
        known = self._states.setdefault((cluster, source), _SourceState())
        known.attempt, known.outcome, known.reason, known.refused = at, outcome, reason, refused
        known.rows += count
        if outcome != "failed":
            known.success = at
        if outcome != "ok":
            known.errors += 1

    def _health(self, cluster: str, source: str) -> SourceHealth:
        one = self._states[cluster, source]
        return SourceHealth(
            cluster,
            source,
            one.success,
            one.attempt,
            one.outcome,
            one.reason,
            one.refused,
            None,
            one.rows,
            one.errors,
        )


#: As the operator's own means: of the last ten.
_MEAN_WINDOW = 10


@dataclass(slots=True)
class _SpanHistory:
    last: float | None = None
    sequence: int | None = None
    spans: deque[float] = field(default_factory=lambda: deque(maxlen=_MEAN_WINDOW))

    def mean(self) -> int | None:
        return round(sum(self.spans) / len(self.spans)) if self.spans else None


class RegionExporter:
    """Adds the mean times, the last moments and the sequence ids of drains and resets until each step."""

    def __init__(self) -> None:
        self._histories: dict[tuple[str, str, str, int], dict[str, _SpanHistory]] = {}

    def read(self, con: DuckDBPyConnection, span: ExportSpan) -> list[tuple[Any, ...]]:
        return con.execute(
            """
            SELECT epoch(ended), cluster, namespace, stream_job, region, kind, seq_id,
                1000 * (epoch(ended) - epoch(started))
            FROM region_spans WHERE epoch(ended) >= $since AND epoch(ended) < $until ORDER BY ended
            """,
            {"since": span.since, "until": span.until},
        ).fetchall()

    def add(self, found: list[tuple[Any, ...]], span: ExportSpan, page: OpenMetricsWriter) -> None:
        if found or self._histories:
            span.replay(
                found, self._apply_span, lambda step: page.add(metrics_cluster.region_metrics(self._table()), [step])
            )

    def _apply_span(
        self, at: float, cluster: str, namespace: str, job: str, region: int, kind: str, sequence: int, took: float
    ) -> None:
        known = self._histories.setdefault(
            (cluster, namespace, job, region), {"drain": _SpanHistory(), "reset": _SpanHistory()}
        )
        one = known[kind]
        one.last, one.sequence = at, sequence
        one.spans.append(took)

    def _table(self) -> pa.Table:
        rows: list[dict[str, Any]] = []
        for (cluster, namespace, job, region), of in sorted(self._histories.items()):
            row = {"cluster": cluster, "namespace": namespace, "stream_job": job, "region": region, "state": ""}
            drain, reset = of["drain"], of["reset"]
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
