"""Read and validate the earlier scan that ``--baseline`` names."""

from datetime import datetime, timedelta
from pathlib import Path
from typing import Final

import msgspec
import pyarrow as pa
import pyarrow.compute as pc

from featurestore.records.findings import Findings
from pipeline.errors import JSON_ERRORS, BadInput
from pipeline.file_io import read_text

#: A kill after the last whole window extends the period of a scan.
_MAX_OVERHANG: Final = timedelta(minutes=5)


def read_baseline(path: Path) -> Findings:
    """Read the JSON output of an earlier scan. Raises `BadInput` if the file is anything else."""
    advice = "write it with colocate scan -o json"
    try:
        document = read_text(path)
    except BadInput as error:
        raise BadInput(f"--baseline: {error}") from None
    try:
        if "tracked" in msgspec.json.decode(document, type=dict[str, msgspec.Raw]):
            raise BadInput(
                f"--baseline: {path}: comes from an older build; scan its period again with --until and -o json"
            )
        findings = msgspec.json.decode(document, type=Findings)
    except JSON_ERRORS:
        raise BadInput(f"--baseline: {path}: is not the result of a scan; {advice}") from None
    if findings.until is None or findings.until.tzinfo is None or not findings.nodes:
        raise BadInput(f"--baseline: {path}: is not the result of a scan that found any data; {advice}")
    return findings


def check_baseline(baseline: Findings, until: datetime, source: str, windows: pa.Table) -> None:
    """Raise `BadInput` if the baseline belongs to another cluster, or is more recent than `until`."""
    assert baseline.until
    if baseline.until > until + _MAX_OVERHANG:
        raise BadInput("--baseline: is more recent than the end of the period; use an earlier scan")
    nodes, workloads = (set(windows[name].unique().to_pylist()) for name in ("node", "workload"))
    known = {*baseline.latency_metrics, *(usage.workload for usage in baseline.cpu_usage)}
    # All nodes can be replaced between two scans of one server, but not within the time that both cover.
    may_be_replaced = source == baseline.source and pc.min(windows["time"]).as_py() >= baseline.until
    has_other_nodes = nodes.isdisjoint(baseline.nodes) and not may_be_replaced
    if has_other_nodes or (known and workloads.isdisjoint(known)):
        what = "nodes" if has_other_nodes else "workloads"
        raise BadInput(f"--baseline: describes a cluster with other {what}; use an earlier scan of this cluster")
