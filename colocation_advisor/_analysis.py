"""Find noisy neighbours in Prometheus or in a DataFrame."""

from collections.abc import Iterable, Sequence
from datetime import datetime
from pathlib import Path
from typing import Any, TypedDict, Unpack

import pandas as pd
from msgspec.structs import replace

from colocation_advisor._result import Result
from colocation_advisor._training import CLUSTER, train_model
from colocation_advisor.scanner import options as scan_options
from colocation_advisor.scanner.analysis import run_scan
from colocation_advisor.scanner.question import answer_from_kept_scan
from colocation_advisor.scanner.result import ScanResult
from diagnosis.findings.node_map import read_node_map
from diagnosis.findings.plot_queries import MAX_PLOTS, build_plots
from featurestore.arrow_conversion import to_frame
from featurestore.records.hourly_loss import RETENTION
from featurestore.store.tables.loss_queries import read_loss
from jobs.config import KubernetesSettings
from jobs.history.findings_update import assess_store
from jobs.runtime import logs
from pipeline.clients.http_helpers import CloudAuth
from pipeline.collectors.kubernetes_helpers import rows_to_table
from pipeline.errors import BadInput
from pipeline.importers.frames import convert_windows
from pipeline.records import Batch, Period
from pipeline.schemas import CALLS
from rules.view.policy_settings import Policy


class ScanOptions(TypedDict, total=False):
    """The keyword arguments of `scan`. They mean the same as the options of ``colocate scan``.

    Options that the command lets you repeat are sequences with a plural name. Times need a time zone.
    """

    days: float
    since: datetime
    until: datetime
    workload: str
    namespaces: Sequence[str]
    baseline: str | Path
    charts: Sequence[str]
    values: Sequence[str]
    match: str
    latency_metrics: Sequence[str]
    monitoring_namespaces: Sequence[str]
    kubeconfig: str | Path
    context: str
    token_file: str | Path
    username: str
    password_file: str | Path
    auth: CloudAuth
    headers: Sequence[str]
    tenant: str
    ignore_warnings: Sequence[str]
    cert_file: str | Path
    key_file: str | Path
    ca_file: str | Path
    insecure: bool
    cache_directory: str | Path
    cached: bool


def scan(url: str | None = None, **options: Unpack[ScanOptions]) -> Result:
    """Find the noisy neighbours in a Prometheus server's history, as ``colocate scan`` does.

    Args:
        url: Address of Prometheus. By default, it is found in the cluster of the kubeconfig.
        **options: See `ScanOptions`. By default, the last seven days are read.

    Raises:
        BadInput: If an option is invalid, Prometheus cannot be found, or the cache cannot be written.
        SourceError: If a query fails.

    Examples:
        >>> from colocation_advisor import datasets, scan
        >>> with datasets.demo_cluster() as (url, options):
        ...     result = scan(url, **options)
        >>> sorted(set(result.findings["aggressor"]))
        ['batch/deployment/archiver', 'batch/deployment/backup', 'batch/job/build']
    """
    logs.configure_for_library()
    values = {name: _convert_option(name, value) for name, value in options.items() if value is not None}
    converted = scan_options.ScanSettings(url=url, **values)
    return Result(answer_from_kept_scan(converted) or run_scan(converted))


def _convert_option(name: str, value: object) -> Any:
    declared = ScanOptions.__annotations__.get(name)
    if declared == str | Path:
        return Path(str(value)).expanduser()
    if declared == Sequence[str] and isinstance(value, str):
        return (value,)
    if declared is datetime and getattr(value, "tzinfo", None) is None:
        raise BadInput(f"{name}: must be a datetime with a time zone, such as datetime.now(UTC)")
    return value


def analyze(
    windows: pd.DataFrame,
    *,
    calls: Iterable[tuple[str, str]] = (),
    kubeconfig: str | Path | None = None,
    context: str | None = None,
) -> Result:
    """Find the noisy neighbours in your own data, as ``colocate import windows``, ``learn`` and ``findings`` do.

    Like a scan, the result reports the whole period of the data.

    Args:
        windows: One row per pod and window, with the columns of ``colocate import windows``: ``time``, ``workload``,
            ``pod``, ``node``, and measurements such as ``requests``, ``latency_sum_s`` and ``cpu_cores``.
        calls: Workloads that call each other, as (caller, callee). They are not blamed for each other's latency.
        kubeconfig: With this file or a `context`, the plan is checked against the cluster's current objects.
            Otherwise no cluster is contacted.
        context: A context of the kubeconfig.

    Raises:
        BadInput: If `windows` has no rows, lacks a column, or has times without a time zone, negative measurements
            or other invalid values. The message names the column.

    Examples:
        >>> from colocation_advisor import analyze, datasets
        >>> result = analyze(datasets.make_windows(slowdown=0.5))
        >>> result.verdicts[["victim", "aggressor", "verdict"]]
                         victim                aggressor  verdict
        0  shop/deployment/cart  batch/deployment/backup  cleared
        1  shop/deployment/cart  batch/deployment/report    found
        >>> result.plan[0].victims
        ['shop/deployment/cart']
    """
    rows, notes = convert_windows(windows)
    api = None
    if kubeconfig or context:
        path = Path(kubeconfig).expanduser() if kubeconfig else None
        api = KubernetesSettings.model_construct(kubeconfig=path, context=context)
    seen = rows["time"][0].as_py()
    seconds = rows["seconds"][0].as_py()
    call_rows = rows_to_table(CALLS, [(seen, seconds, *call, "", None, None, True) for call in set(calls)])
    batches = [Batch("windows", rows=rows), Batch("calls", rows=call_rows)]
    with train_model(batches, rows["time"]) as (store, snapshot):
        findings = assess_store(store, snapshot, CLUSTER, api, Policy(), length=RETENTION)
        period = Period(findings.since or seen, findings.until or seen)
        loss = store.read(lambda con: read_loss(con, CLUSTER, period.since, period.since))
        plots = build_plots(store, CLUSTER, period, findings.slowdowns[:MAX_PLOTS])
        node_map = store.read(lambda con: read_node_map(con, CLUSTER, findings))
    findings = replace(findings, chosen_fixes=[], notes=notes + findings.notes)
    pairs = to_frame(snapshot["pairs"]).merge(to_frame(snapshot["window_pairs"]), on=["victim", "aggressor"])
    return Result(ScanResult(findings, "DataFrame", plots, rows, pairs, loss, node_map))
