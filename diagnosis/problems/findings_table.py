"""Store a cluster's findings: as one document for the snapshot, and as rows for SQL."""

from typing import Any

import pyarrow as pa
from duckdb import DuckDBPyConnection
from msgspec.structs import asdict

from diagnosis.problems.published import decode_plan, encode_plan
from featurestore.records.findings import Findings, NoisyNeighbour
from featurestore.records.hourly_loss import EVENTS
from featurestore.store.tables.queries import query_arrow

_STATE_FIELDS = ("state", "since", "first_seen", "last_seen", "needs_action")
_FIELDS = ("id", "resource", "severity", "impact", "is_background", "slowdown", "incidents", *_STATE_FIELDS)


def replace_findings(con: DuckDBPyConnection, cluster: str, findings: Findings) -> None:
    """Replace the cluster's document and rows."""
    con.execute("DELETE FROM plans WHERE cluster = ?", [cluster])
    con.execute("INSERT INTO plans VALUES (?, ?)", [cluster, encode_plan(findings)])
    rows = []
    for finding in findings.all_causes:
        row = {"cluster": cluster, **finding.subject._asdict()}
        row |= {name: getattr(finding, name) for name in _FIELDS}
        row |= {name: getattr(finding.harm, name) for name in ("wait_s", *EVENTS)}
        row |= {"time_lost_s": finding.request_s, "time_lost_s_per_day": finding.latency_cost_s_per_day}
        if finding.receipt:
            row["receipt"] = finding.receipt.description
        if isinstance(finding, NoisyNeighbour):
            row |= {"rank": finding.rank, "added_wait": finding.added_wait, "wait_s_per_day": finding.wait_s_per_day}
            if finding.is_from_pressure:
                row["slowdown"] = None
        rows.append(row)
    _replace_rows(con, "findings", cluster, rows)
    problems = [{"cluster": cluster, "rank": rank, **asdict(each)} for rank, each in enumerate(findings.problems, 1)]
    _replace_rows(con, "problems", cluster, problems)


def read_report(con: DuckDBPyConnection, cluster: str) -> Findings | None:
    """Apply `decode_plan` to the cluster's document, if it has one."""
    row = con.execute("SELECT document FROM plans WHERE cluster = ?", [cluster]).fetchone()
    return decode_plan(row[0]) if row else None


def _replace_rows(con: DuckDBPyConnection, table: str, cluster: str, rows: list[dict[str, Any]]) -> None:
    con.execute(f"DELETE FROM {table} WHERE cluster = ?", [cluster])
    schema = query_arrow(con, f"FROM {table} LIMIT 0").schema
    con.from_arrow(pa.Table.from_pylist(rows, schema)).insert_into(table)
