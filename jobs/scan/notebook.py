"""Scan a cluster from Python, and get the results as DataFrames."""

from typing import Any, NamedTuple

import pandas as pd

from featurestore.arrow_conversion import to_frame
from jobs.scan.analysis import run_scan
from jobs.scan.options import ScanOptions
from jobs.scan.output_files import CSV_COLUMNS, list_csv_rows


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
        **options: Further fields of `jobs.scan.options.ScanOptions`, such as ``days=1``.

    Raises:
        BadInput: If an option is invalid, Prometheus cannot be found, or the cache cannot be written.
        SourceError: If a query fails.
    """
    result = run_scan(ScanOptions(url=url, **options))
    findings = pd.DataFrame(list_csv_rows(result.findings), columns=list(CSV_COLUMNS))
    return ScanTables(findings, to_frame(result.windows), result.findings.notes)
