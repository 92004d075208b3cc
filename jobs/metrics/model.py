"""What the last learning run says of itself: attribution, drift, calibration, and which snapshot and model answer.

Pairs of functions: how strongly the strongest interfere, how sure that is, and on how much evidence.

What is known of each function: its profile and classes, and how fast it answers on each type of node.

Only the functions that ran most are shown, so that a cluster of thousands does not drown a Prometheus.
"""

import math
from collections.abc import Iterable, Iterator, Mapping
from itertools import islice
from typing import Any, Final

import pyarrow as pa
import pyarrow.compute as pc
from prometheus_client.core import GaugeMetricFamily, InfoMetricFamily
from prometheus_client.metrics_core import Metric

from featurestore.schemas import ATTRIBUTION_METHODS
from featurestore.snapshot import Snapshot, iter_rows
from jobs.metrics.helpers import gauges_from_rows


def attribution_metrics(snapshot: Snapshot) -> Iterator[Metric]:
    """Yield how many activations of the last learning run were placed how, and the clock skew that was seen."""
    family = GaugeMetricFamily(
        "colocation_attributed_activations",
        "Activations of the last learning run by how they were placed on a node",
        labels=("cluster", "method"),
    )
    skew = GaugeMetricFamily(
        "colocation_attribution_skew_seconds",
        "Largest difference of clocks that was tolerated in the last learning run",
        labels=("cluster",),
    )
    for cluster, counts in snapshot.attribution.items():
        for method, count in counts.items():
            if method == "skew_max_ms":
                skew.add_metric((cluster,), count / 1000)
            elif method in ATTRIBUTION_METHODS:
                family.add_metric((cluster, method), count)
    yield family
    yield skew


def training_metrics(snapshot: Snapshot, most: int) -> Iterator[Metric]:
    """Yield the residual drift of the *most* drifting functions, and how far the folded states lie from full fits."""
    drift = GaugeMetricFamily(
        "colocation_function_drift",
        "Mean residual of the newest runs in standard deviations of a usual day's level; the most drifting",
        labels=("cluster", "function"),
    )
    distance = GaugeMetricFamily(
        "colocation_learning_distance",
        "Distance of folded slowdowns to those of the last full fit, in its standard errors",
        labels=("cluster", "of"),
    )
    for cluster, told in snapshot.learning.items():
        drifting = sorted(told.get("drift", {}).items(), key=lambda one: (-abs(one[1]), one[0]))
        for function, value in drifting[:most]:
            drift.add_metric((cluster, function), value)
        for of, value in told.get("distance", {}).items():
            distance.add_metric((cluster, of), value)
    yield drift
    yield distance
    yield from _calibration_metrics(snapshot)


def _calibration_metrics(snapshot: Snapshot) -> Iterator[Metric]:
    """Yield how often pairs interfered that were said to do so with a probability; bins hold a tenth of it each."""
    by = ("cluster", "status", "bin")
    stated = GaugeMetricFamily(
        "colocation_model_stated_probability_ratio",
        "Mean stated probability that a pair of the bin interferes",
        labels=by,
    )
    found = GaugeMetricFamily(
        "colocation_model_found_ratio", "Share of the bin's pairs found to interfere by runs left out", labels=by
    )
    error = GaugeMetricFamily(
        "colocation_model_calibration_error_ratio",
        "Mean distance of stated probability and share found, by what pairs were told of as",
        labels=("cluster", "status"),
    )
    for cluster, told in snapshot.learning.items():
        for status, value in told.get("calibration_error", {}).items():
            error.add_metric((cluster, status), value)
        for family, name in ((stated, "stated"), (found, "found")):
            for key, value in told.get(name, {}).items():
                family.add_metric((cluster, *key.split("/")), value)
    yield from (stated, found, error)


def version_metrics(snapshot: Snapshot) -> Iterator[Metric]:
    """Yield which snapshot and models answer."""
    yield InfoMetricFamily(
        "colocation_snapshot",
        "The snapshot that answers, its version as a label",
        value={"version": snapshot.version},
    )
    yield model_info(snapshot)


def model_info(snapshot: Snapshot) -> Metric:
    """Return which model of each cluster answers."""
    family = InfoMetricFamily("colocation_model", "The promoted model, its name as a label", labels=("cluster",))
    for cluster, model in snapshot.models.items():
        family.add_metric((cluster,), {"model": model})
    return family


_ESTIMATED_STATUSES = pa.array(["observed", "predicted"])
_PAIR_LABELS = ("cluster", "victim", "aggressor", "node_type", "status")
_PAIR_GAUGES = (
    (
        "slowdown",
        "colocation_pair_slowdown_ratio",
        "How much longer the victim takes beside one always-running aggressor; the strongest pairs only",
    ),
    ("low", "colocation_pair_slowdown_low_ratio", "Lower end of the slowdown's 90 % interval"),
    ("high", "colocation_pair_slowdown_high_ratio", "Upper end of the slowdown's 90 % interval"),
    ("probability", "colocation_pair_interference_probability_ratio", "Probability that the pair interferes"),
    ("effective_overlaps", "colocation_pair_effective_overlaps", "Independent meetings that the slowdown rests on"),
)


def pair_metrics(snapshot: Snapshot, most: int) -> Iterator[Metric]:
    """Yield the *most* strongest observed or predicted pairs of *snapshot*, and how many pairs have which status."""
    yield from strongest_pair_metrics(snapshot["pairs"], most)
    yield pair_counts(snapshot["pairs"].group_by(["cluster", "status"]).aggregate([([], "count_all")]).to_pylist())


def strongest_pair_metrics(table: pa.Table, most: int) -> Iterator[Metric]:
    """Yield slowdown (.25 = 25 % longer) and evidence of the *most* strongest pairs of *table*."""
    told = pc.is_in(table["status"].cast("string"), value_set=_ESTIMATED_STATUSES)
    columns = [*_PAIR_LABELS, *(column for column, _, _ in _PAIR_GAUGES)]
    table = table.filter(pc.and_(told, pc.fill_null(pc.is_finite(table["slowdown"]), False)))
    rows = list(iter_rows(table.sort_by([("slowdown", "descending")]).slice(0, most), columns))
    yield from gauges_from_rows(_PAIR_GAUGES, _PAIR_LABELS, rows)


def pair_counts(rows: Iterable[Mapping[str, Any]]) -> Metric:
    """Return the number of pairs by what is known of them."""
    family = GaugeMetricFamily(
        "colocation_pairs", "Pairs of functions by what is known of them", labels=("cluster", "status")
    )
    for row in rows:
        family.add_metric((row["cluster"], row["status"]), row["count_all"])
    return family


_FUNCTION_LABELS = ("cluster", "function")
#: Rows of one part.
_ROWS_PER_CHUNK: Final = 250
_CLASSES = ("dominant", "cpu", "memory", "network", "disk", "source")
_USAGE_GAUGES = (
    ("cpu_cores", "colocation_function_cpu_used_cores", "CPU cores that the function uses while it runs"),
    ("memory_bytes", "colocation_function_memory_used_bytes", "Memory that the function uses while it runs"),
    ("network_bytes_per_s", "colocation_function_network_bytes_per_second", "Network traffic while it runs"),
    ("disk_bytes_per_s", "colocation_function_disk_bytes_per_second", "Disk traffic while it runs"),
    ("activations", "colocation_function_activations", "Activations that the function's profile was learned from"),
)
_QUANTILES = (("p50_ms", "0.5"), ("p95_ms", "0.95"))


def function_metrics(snapshot: Snapshot, most: int) -> Iterator[Metric]:
    """Yield profiles, classes and latency by node type of the *most* active functions of *snapshot*.

    Latencies come in parts of their family: there are several for each function and node type.
    """
    rows = snapshot["functions"].filter(pc.equal(snapshot["functions"]["node_type"].cast("string"), ""))
    ranked = rows.sort_by([("activations", "descending"), ("function", "ascending")])
    shown = list(
        iter_rows(ranked.slice(0, most), [*_FUNCTION_LABELS, *_CLASSES, *(column for column, _, _ in _USAGE_GAUGES)])
    )
    yield from profile_metrics(shown)
    names = {(row["cluster"], row["function"]) for row in shown}
    table = snapshot["latencies"]
    wanted = pc.is_in(table["function"].cast("string"), value_set=pa.array([name for _, name in names], pa.string()))
    table = table.filter(pc.and_(wanted, pc.equal(table["node"].cast("string"), "")))
    found = iter_rows(table, [*_FUNCTION_LABELS, "node_type", *(column for column, _ in _QUANTILES)])
    known = (row for row in found if (row["cluster"], row["function"]) in names)
    yield latency_quantiles(islice(known, _ROWS_PER_CHUNK))
    yield from map(latency_quantiles, iter(lambda: list(islice(known, _ROWS_PER_CHUNK)), []))


def profile_metrics(rows: Iterable[Mapping[str, Any]]) -> Iterator[Metric]:
    """Yield what the functions of *rows* use, and the classes that this puts them into."""
    rows = list(rows)
    yield from gauges_from_rows(_USAGE_GAUGES, _FUNCTION_LABELS, rows)
    classes = InfoMetricFamily(
        "colocation_function_class",
        "Classes of what the function uses, as labels: dominant, cpu, memory, network, disk, and their source",
        labels=_FUNCTION_LABELS,
    )
    for row in rows:
        classes.add_metric((row["cluster"], row["function"]), {name: row[name] or "" for name in _CLASSES})
    yield classes


def latency_quantiles(rows: Iterable[Mapping[str, Any]]) -> Metric:
    """Return the run times of *rows*, one a function and node type."""
    family = GaugeMetricFamily(
        "colocation_function_latency_seconds",
        "Run time of the function on a type of node, initialisation excluded",
        labels=(*_FUNCTION_LABELS, "node_type", "quantile"),
    )
    for row in rows:
        for column, quantile in _QUANTILES:
            if (value := row[column]) is not None and math.isfinite(value):
                family.add_metric((row["cluster"], row["function"], row["node_type"], quantile), value / 1000)
    return family
