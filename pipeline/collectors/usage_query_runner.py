"""Shared code of the usage collectors, which runs PromQL queries and returns rows for the ``usage`` table.

A sample at time t describes the step that ends at t. Queries may contain the placeholders ``$step`` (the step as a
PromQL duration), ``$match`` (the label matchers of the cluster) and ``$by`` (the labels that identify a node).
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import timedelta

import numpy as np
import pyarrow as pa

from pipeline.collectors.missing_usage import find_empty_steps, list_steps, to_gaps
from pipeline.errors import BadInput, PermanentError, SourceError
from pipeline.records import Batch, Gap, Labels, Period, Rejection, Series
from pipeline.schemas import METRICS, USAGE
from pipeline.source_interfaces import RangeQuery

#: Network interfaces whose traffic is also counted on another interface, or never leaves the node.
VIRTUAL_INTERFACES = (
    "lo|veth.*|cni.*|cali.*|cilium.*|lxc.*|flannel.*|docker.*|br-.*|br[0-9]+|cbr.*|virbr.*|vnet.*|vxlan.*|geneve.*"
    "|genev_.*|ovs-.*|ovn.*|antrea.*|weave.*|kube-.*|nodelocaldns|dummy.*|ifb.*|wg.*|tun.*|tap.*|sit.*|gre.*|erspan.*"
    "|ip6.*|ip_vti.*|eni[0-9a-f]+|azv.*|gke[0-9a-f]+|bond.*|team.*|vlan.*|podman.*|nerdctl.*|.*[.].*"
)

#: Block devices that are built on other devices, are partitions, or are not disks.
VIRTUAL_BLOCK_DEVICES = (
    "(/dev/)?(dm-.*|mapper/.*|md.*|loop.*|z?ram.*|sr.*|fd.*|nbd.*|drbd.*|bcache.*|(s|h|v|xv)d[a-z]+[0-9]+"
    "|(nvme[0-9]+n[0-9]+|mmcblk[0-9]+)p[0-9]+|nvme[0-9]+c[0-9]+n[0-9]+)"
)


@dataclass(frozen=True, slots=True)
class MetricQuery:
    """The PromQL query for one resource usage metric. If the metric is `required`, an empty result is a failure."""

    promql: str
    required: bool = False


#: Maps the labels of a series to the namespace and name of its subject, or to a rejection.
SeriesIdentifier = Callable[[Labels], tuple[str, str] | Rejection]


def collect_usage(
    query: RangeQuery,
    window: Period,
    step: timedelta,
    scope: str,
    metrics: Mapping[str, MetricQuery],
    identify: SeriesIdentifier,
    *,
    queries: Mapping[str, str],
    match: str,
    by: Sequence[str] = (),
) -> Batch:
    """Query each metric at every multiple of `step` in a window.

    Only finite values become rows. If two series describe the same subject, the larger value is used. Failed queries
    and empty required metrics are listed in `Batch.failures`. The batch has no watermark if a query failed. Steps
    without any sample of a required metric are listed in `Batch.gaps`. Querying stops once the server itself fails.

    Args:
        query: Function that runs a range query.
        window: Time range to collect.
        step: Sampling interval.
        scope: ``node`` or ``drive``.
        metrics: Built-in queries by metric name.
        identify: Function that finds the subject of a series.
        queries: User-specified replacements, by ``scope.metric``. An empty query disables the metric.
        match: Value of ``$match``.
        by: Labels for ``$by``.

    Raises:
        SourceError: If no query succeeds.
    """
    until = window.until - timedelta(microseconds=1)
    matchers = match.strip().rstrip(", ")
    placeholders = {
        "$step": f"{int(step.total_seconds())}s",
        "$match": f"{matchers}," if matchers else "",
        "$by": ", ".join(by),
    }
    failures: list[SourceError] = []
    gaps: list[Gap] = []
    any_succeeded = False
    rejected: dict[Rejection, None] = {}
    tables: list[pa.Table] = []
    for metric, promql, required in _effective_queries(scope, metrics, queries):
        for placeholder, value in placeholders.items():
            promql = promql.replace(placeholder, value)
        try:
            series = query(promql, window.since, until, step)
        except SourceError as error:
            failures.append(error)
            if error.affects_all_queries:
                break
            continue
        any_succeeded = True
        table = _series_to_rows(scope, metric, series, identify, rejected)
        if required:
            empty = find_empty_steps(table, window, step)
            gaps += to_gaps(empty, window, step, "empty", f"no samples of {scope}.{metric}")
        if table.num_rows:
            tables.append(table)
        elif required and len(list_steps(window, step)):
            problem = "no usable samples; check that node-exporter is scraped and has the required labels"
            failures.append(PermanentError("prometheus", "empty", f"{scope}.{metric}: {problem}"))
    if failures and not any_succeeded:
        raise failures[0]
    rows = pa.concat_tables(tables) if tables else USAGE.empty_table()
    advance = all(failure.reason == "empty" for failure in failures)
    return Batch(
        "usage",
        rows=rows,
        rejected=tuple(rejected),
        watermark=window.until if advance else None,
        scope=scope,
        failures=tuple(failures),
        gaps=tuple(gaps),
    )


def check_queries(queries: Mapping[str, str]) -> None:
    """Raise `BadInput` if a user-specified query has an unknown metric name."""
    valid_names = {f"{scope}.{metric}" for scope, metrics in METRICS.items() for metric in metrics}
    for name in queries:
        if name not in valid_names:
            raise BadInput(
                f"prometheus.queries.{name}: unknown metric; expected one of {', '.join(sorted(valid_names))}"
            )


def _effective_queries(
    scope: str, metrics: Mapping[str, MetricQuery], queries: Mapping[str, str]
) -> Iterator[tuple[str, str, bool]]:
    """Yield the name, PromQL and required flag of each enabled metric."""
    check_queries(queries)
    for name, metric in metrics.items():
        promql = queries.get(f"{scope}.{name}", metric.promql)
        if promql.strip():
            yield name, promql, metric.required


def _series_to_rows(
    scope: str, metric: str, series: list[Series], identify: SeriesIdentifier, rejected: dict[Rejection, None]
) -> pa.Table:
    namespaces: list[str] = []
    names: list[str] = []
    identified: list[Series] = []
    for entry in series:
        subject = identify(entry.labels)
        if isinstance(subject, Rejection):
            rejected[subject] = None
            continue
        namespaces.append(subject[0])
        names.append(subject[1])
        identified.append(entry)
    if not identified:
        return USAGE.empty_table()
    values = np.concatenate([entry.values for entry in identified])
    finite = np.isfinite(values)
    owner = np.repeat(np.arange(len(identified)), [len(entry.times) for entry in identified])[finite]
    at = np.rint(np.concatenate([entry.times for entry in identified])[finite] * 1e6).astype(np.int64)
    if not len(at):
        return USAGE.empty_table()
    table = pa.table(
        {
            "namespace": pa.array(namespaces, pa.string()).take(pa.array(owner)),
            "name": pa.array(names, pa.string()).take(pa.array(owner)),
            "at": pa.array(at, pa.timestamp("us", tz="UTC")),
            "value": pa.array(values[finite]),
        }
    )
    keys = ["namespace", "name", "at"]
    table = table.group_by(keys).aggregate([("value", "max")]).sort_by([(key, "ascending") for key in keys])
    constants = {"scope": scope, "metric": metric}
    columns = [
        pa.repeat(pa.scalar(constants[field.name]), table.num_rows)
        if field.name in constants
        else table["value_max" if field.name == "value" else field.name]
        for field in USAGE
    ]
    return pa.table(columns, schema=USAGE)
