"""Store a cluster's findings: as one document for the snapshot, and as rows for SQL."""

import pyarrow as pa
from duckdb import DuckDBPyConnection

from featurestore.findings.published import encode_plan
from featurestore.records.findings import Findings, NoisyNeighbour
from featurestore.records.hourly_loss import EVENTS
from featurestore.store.queries import query_arrow

_STATE_FIELDS = ("state", "since", "first_seen", "last_seen", "needs_action")
_FIELDS = ("id", "resource", "severity", "slowdown", "incidents", *_STATE_FIELDS)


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
    con.execute("DELETE FROM findings WHERE cluster = ?", [cluster])
    schema = query_arrow(con, "FROM findings LIMIT 0").schema
    con.from_arrow(pa.Table.from_pylist(rows, schema)).insert_into("findings")


def has_open_findings(con: DuckDBPyConnection, cluster: str) -> bool:
    """Return whether a finding with measured harm waits for a change, or for the test of one."""
    query = """
        FROM findings
        WHERE cluster = ? AND since IS NOT NULL AND (needs_action OR state = 'changed') LIMIT 1
    """
    return con.execute(query, [cluster]).fetchone() is not None
