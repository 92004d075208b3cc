"""Store the states of a cluster's findings, and the history of the time that they cost."""

from datetime import datetime

import msgspec
import pyarrow as pa
from duckdb import DuckDBPyConnection

from featurestore.findings.records import Finding, Findings, TrackedFinding
from featurestore.findings.tracking import RETENTION, Entry, track_findings
from featurestore.snapshot import TABLES
from featurestore.store.queries import query_arrow

_SCHEMA = TABLES["tracked_findings"].append(pa.field("baseline", pa.string()))
_FINDING: msgspec.json.Decoder[Finding] = msgspec.json.Decoder(Finding)


def read_entries(con: DuckDBPyConnection, cluster: str) -> list[Entry]:
    """Return a cluster's findings with their baselines."""
    rows = query_arrow(con, "FROM tracked_findings WHERE cluster = ? ORDER BY id", [cluster])
    entries = []
    for row in rows.to_pylist():
        record = msgspec.convert(row, TrackedFinding)
        try:
            baseline = _FINDING.decode(row["baseline"])
        except msgspec.ValidationError:
            baseline = None
        entries.append(Entry(record, baseline))
    return entries


def record_fit(con: DuckDBPyConnection, cluster: str, findings: Findings, until: datetime) -> None:
    """Update the states and the history with the findings of a fit whose data ends at `until`."""
    entries = track_findings(read_entries(con, cluster), findings, until)
    rows = []
    for record, baseline in entries:
        document = msgspec.json.encode(baseline).decode()
        rows.append({**msgspec.structs.asdict(record), "cluster": cluster, "baseline": document})
    con.execute("DELETE FROM tracked_findings WHERE cluster = ?", [cluster])
    con.register("entries", pa.Table.from_pylist(rows, _SCHEMA))
    con.execute("INSERT INTO tracked_findings BY NAME FROM entries")
    con.unregister("entries")

    con.execute(
        """
        DELETE FROM time_lost
        WHERE cluster = ? AND ("at" < ? OR date_trunc('hour', "at") = date_trunc('hour', ?::TIMESTAMPTZ))
        """,
        [cluster, until - RETENTION, until],
    )
    if findings.assessed:  # Otherwise the time lost is unknown, not zero.
        total = sum(record.open_cost_s_per_day for record, _ in entries if record.aggressor)
        con.execute("INSERT INTO time_lost VALUES (?, ?, ?)", [cluster, until, total])
