"""Add the plan to a scan's findings, and compare them with those of an earlier scan."""

from pathlib import Path

import msgspec
import pyarrow as pa
import pyarrow.compute as pc
from msgspec.structs import replace

from featurestore.findings.comparison import compare_scans
from featurestore.findings.measurements import add_measurements
from featurestore.findings.records import Findings
from jobs.scan.history import ScanHistory
from pipeline.errors import JSON_ERRORS, BadInput, ColocationError
from rules.remedies.plan import add_plan
from rules.remedies.rollout import Cluster


def read_baseline(path: Path) -> Findings:
    """Read the JSON output of an earlier scan. Raises `BadInput` if the file is anything else."""
    advice = "write it with colocate scan -o json"
    try:
        findings = msgspec.json.decode(path.read_bytes(), type=Findings)
    except OSError as error:
        raise BadInput(f"--baseline: {path}: cannot be read: {error.strerror}") from None
    except JSON_ERRORS:
        raise BadInput(f"--baseline: {path}: is not the result of a scan; {advice}") from None
    if findings.until is None or findings.until.tzinfo is None or not findings.nodes:
        raise BadInput(f"--baseline: {path}: is not the result of a scan that found any data; {advice}")
    return findings


def add_remedies(findings: Findings, windows: pa.Table, history: ScanHistory, baseline: Findings | None) -> Findings:
    """Add the plan and, given a `baseline`, the verdicts on its findings.

    Raises:
        BadInput: If the baseline belongs to another cluster, or is not older than the end of the period.
    """
    findings = add_measurements(replace(findings, source=history.source), windows)
    cluster = None
    notes = []
    if findings.findings or findings.other_causes or baseline:
        try:
            cluster = Cluster.load(history.read_state())
        except ColocationError as error:
            notes.append(
                f"The plan was made without the Kubernetes API ({error}). It has no patches, and placement, quotas,"
                " autoscalers and operators were not checked. Its commands set every container of a pod; add -c NAME"
                " if there are several. Only the API shows whether an aggressor other than a Job can get a lower"
                " request, which is often the cheapest remedy."
            )
    if cluster and cluster.state.unreadable:
        notes.append(f"The plan ignores {', '.join(cluster.state.unreadable)}, which could not be listed.")
    if baseline:
        _check_baseline(baseline, findings, windows)
        checks = [cluster.is_kept_apart] if cluster else []
        findings = replace(findings, baseline=compare_scans(baseline, findings, windows, *checks))
    findings = add_plan(findings, cluster)
    return replace(findings, notes=[*(notes if findings.plan else ()), *findings.notes])


def _check_baseline(baseline: Findings, findings: Findings, windows: pa.Table) -> None:
    assert baseline.until and findings.until
    if baseline.until > findings.until:
        raise BadInput("--baseline: is more recent than the end of the period; use an earlier scan")
    nodes, workloads = (set(windows[name].unique().to_pylist()) for name in ("node", "workload"))
    known = {*baseline.latency_metrics, *(usage.workload for usage in baseline.cpu_usage)}
    # All nodes can be replaced between two scans of one server, but not within the time that both cover.
    may_be_replaced = findings.source == baseline.source and pc.min(windows["time"]).as_py() >= baseline.until
    has_other_nodes = nodes.isdisjoint(baseline.nodes) and not may_be_replaced
    if has_other_nodes or (known and workloads.isdisjoint(known)):
        what = "nodes" if has_other_nodes else "workloads"
        raise BadInput(f"--baseline: describes a cluster with other {what}; use an earlier scan of this cluster")
