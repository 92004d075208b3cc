"""Read the cluster for ``colocate recommend`` without a settings file: its objects, and a scan of its history."""

from collections.abc import Callable
from dataclasses import replace
from datetime import datetime, timedelta
from typing import Final

import pyarrow as pa

from colocation_advisor.manifest_evaluation import ReleaseTarget
from colocation_advisor.scanner.cache_directory import CLUSTER
from colocation_advisor.scanner.connection import read_cluster
from colocation_advisor.scanner.kept_scan import KeptScan, ScanRecord, use_kept_scan
from colocation_advisor.scanner.options import ScanSettings, validate_options
from colocation_advisor.scanner.result import ScanResult
from diagnosis.problems.published import encode_plan
from featurestore.snapshot import TABLES, empty_snapshot
from featurestore.store.reads.window_queries import read_windows
from featurestore.store.reads.workload_peaks import measure_peaks
from pipeline.collectors.cluster_state import read_release_state
from pipeline.errors import BadInput, ColocationError
from pipeline.objects.cluster_state import ClusterState
from pipeline.records import Period
from remedies.outlook.cluster import refresh_snapshot

#: A release is checked against a kept scan whose period ended less than this long ago.
_MAX_AGE: Final = timedelta(hours=1)


def scan_cluster(options: ScanSettings, now: datetime, scan: Callable[[ScanSettings], ScanResult]) -> ReleaseTarget:
    """Read the cluster's objects, and call `scan` for its usage and its problems. A failed scan is only noted.

    Raises:
        BadInput: If an option is invalid, or the nodes and pods cannot be listed.
    """
    validate_options(options)
    state = _read_state(options, now)
    snapshot = refresh_snapshot(replace(empty_snapshot(now, "scan"), clusters=(CLUSTER,)), CLUSTER, state)
    try:
        result = scan(options)
    except ColocationError as error:
        return ReleaseTarget(CLUSTER, snapshot, state, missing_history=f"Prometheus could not be read ({error})")
    if not len(result.windows):
        missing_history = "Prometheus has no usage of pods in this period; run colocate doctor"
        return ReleaseTarget(CLUSTER, snapshot, state, missing_history=missing_history)
    tables = {
        "peaks": measure_peaks(result.windows, cluster=CLUSTER),
        "plans": pa.table({"cluster": [CLUSTER], "document": [encode_plan(result.findings)]}),
    }
    tables = {name: table.select(TABLES[name].names).cast(TABLES[name]) for name, table in tables.items()}
    return ReleaseTarget(CLUSTER, replace(snapshot, tables={**snapshot.tables, **tables}), state)


def read_recent_scan(options: ScanSettings, now: datetime, announce: Callable[[str], None]) -> ScanResult | None:
    """Return the findings and the windows of a recent scan that covers `options.days`, or None if none is kept."""
    needed = Period(now - timedelta(days=options.days), now)

    def is_recent(record: ScanRecord) -> bool:
        return now - record.until < _MAX_AGE

    def read(scan: KeptScan) -> ScanResult:
        findings = scan.read_findings()
        result = ScanResult(findings, findings.source, windows=read_windows(scan.store, CLUSTER, needed))
        announce(scan.describe_age(now))
        return result

    return use_kept_scan(options, needed, is_recent, read)


def _read_state(options: ScanSettings, now: datetime) -> ClusterState:
    view = read_cluster(options, now)
    problem = view.problem
    if view.list_objects is not None:
        try:
            state = read_release_state(view.list_objects, view.objects, view.context)
        except ColocationError as error:
            problem = str(error)
        else:
            if state.nodes:
                return state
            problem = "it has no node"
    raise BadInput(
        f"cannot read the cluster: {problem}; pass --kubeconfig or --context, which must list nodes and pods"
    )
