"""Scan a cluster from Python, and get the results as DataFrames."""

from typing import Any, NamedTuple

import msgspec
import pandas as pd

from featurestore.arrow_conversion import to_frame
from featurestore.findings.ranking import Finding
from jobs.scan.analysis import run_scan
from jobs.scan.history import ScanOptions


class ScanTables(NamedTuple):
    """The result of `scan`.

    Attributes:
        findings: One row per noisy neighbour or other cause, with the fields of ``colocate scan -o json``.
        windows: One row per pod and window, with the columns of ``colocate import windows`` and `seconds`.
        notes: Missing data and limitations, in sentences.
    """

    findings: pd.DataFrame
    windows: pd.DataFrame
    notes: list[str]


def scan(url: str | None = None, **options: Any) -> ScanTables:
    """Find the noisy neighbours in a Prometheus server's history, as ``colocate scan`` does.

    Args:
        url: Address of Prometheus. By default, it is found in the cluster of the kubeconfig.
        **options: Further fields of `jobs.scan.history.ScanOptions`, such as ``days=1``.

    Raises:
        BadInput: If an option is invalid, Prometheus cannot be found, or the cache cannot be written.
        SourceError: If a query fails.
    """
    result = run_scan(ScanOptions(url=url, **options))
    rows = [*result.findings.findings, *result.findings.other_causes]
    findings = pd.DataFrame([msgspec.structs.asdict(row) for row in rows], columns=list(Finding.__struct_fields__))
    return ScanTables(findings, to_frame(result.windows), result.findings.notes)
