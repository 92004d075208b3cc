"""Copy a cluster's findings into the table that SQL reads."""

import pyarrow as pa
from duckdb import DuckDBPyConnection

from featurestore.records.findings import Findings, NoisyNeighbour
from featurestore.store.queries import query_arrow

_TRACKED_FIELDS = ("id", "cause", "victim", "aggressor", "node", "state", "since", "first_seen", "last_seen")


def replace_findings(con: DuckDBPyConnection, cluster: str, findings: Findings) -> None:
    """Replace the cluster's rows."""
    by_subject = {finding.subject: finding for finding in findings.all_causes}
    rows = []
    for record in findings.tracked:
        finding = by_subject[record.subject]
        row = {name: getattr(record, name) for name in _TRACKED_FIELDS}
        row |= {"cluster": cluster, "slowdown": finding.slowdown}
        row |= {"time_lost_s": finding.request_s, "time_lost_s_per_day": finding.latency_cost_s_per_day}
        if record.receipt:
            row["receipt"] = record.receipt.description
        if isinstance(finding, NoisyNeighbour):
            row |= {"rank": finding.rank, "added_wait": finding.added_wait, "wait_s_per_day": finding.wait_s_per_day}
            row["wait_s"] = finding.wait_s
            if finding.is_from_pressure:
                row["slowdown"] = None
        rows.append(row)
    con.execute("DELETE FROM findings WHERE cluster = ?", [cluster])
    schema = query_arrow(con, "FROM findings LIMIT 0").schema
    con.from_arrow(pa.Table.from_pylist(rows, schema)).insert_into("findings")
