"""Arrow schemas for a model's diagnostic tables, per-activation resource usage and the Parquet export.

The module also names the attribution methods, which are the ways to find the node on which an activation ran.

They are separate from the code that fills them, so that readers do not have to import SciPy or Numba.
"""

from collections.abc import Mapping
from datetime import timedelta
from typing import Final

import pyarrow as pa

from featurestore.arrow_conversion import TEXT, TIME
from featurestore.factor_columns import DIMENSIONS, LOG_SDS
from featurestore.factor_columns import FACTORS as FACTORS
from pipeline.schemas import CALLS, WINDOWS, WORKLOADS, make_schema

_STRING = pa.string()
_NUMBER = pa.float64()
_FLAG = pa.bool_()

#: Ways to find the node of an activation. `interference.functions.attribution.matching` defines each method.
ATTRIBUTION_METHODS = ("exact", "node", "inferred", "ambiguous", "none", "given", "logged")
EXACT, NODE, INFERRED, AMBIGUOUS, NONE, GIVEN, LOGGED = range(7)
#: The methods whose node is certain.
CERTAIN_METHODS = (EXACT, NODE, INFERRED, GIVEN, LOGGED)

#: Activations without a certain pod are assigned in blocks of one clock hour, after a warm-up. Both are microseconds.
ASSIGNMENT_BLOCK_US, ASSIGNMENT_WARM_UP_US = 3_600_000_000, 1_500_000_000

#: The usage windows of the pods that are not functions.
OTHER_PODS = pa.schema(
    WINDOWS.field(name)
    for name in ("time", "seconds", "workload", "pod", "node", "cpu_cores", "network_bytes_per_s", "disk_bytes_per_s")
)

#: These windows are read this far beyond the activations, because each is interpreted together with its neighbours.
OTHER_PODS_MARGIN = timedelta(minutes=10)

#: Users are warned if the usable share of the activations is lower than this. See `compute_usable_share`.
MIN_USABLE_SHARE = 0.8

#: The `probability` of a pair from windows is the probability that its slowdown exceeds this value.
WINDOW_MIN_EFFECT = 0.05
#: A node is busy from this utilisation on.
BUSY_UTILISATION: Final = 0.5

#: The window estimator's details on each pair of workloads that shared a node.
WINDOW_PAIRS = make_schema(
    victim=_STRING,
    aggressor=_STRING,
    signal=_STRING,  # what was measured on the victim: latency, cpu_pressure or io_pressure
    resource=_STRING,  # the aggressor's usage that explains the slowdown: cpu, network, disk or ''
    shared_minutes=_NUMBER,
    last_met=TIME,  # the end of the last window in which they shared a node
    affected_share=_NUMBER,  # share of the victim's requests that ran next to the busy aggressor
    busy_usage=_NUMBER,  # a busy pod's usage of the resource, to which the slowdown refers
    remote_slowdown=_NUMBER,  # the part that also hits replicas on other nodes, or null
    baseline_latency_s=_NUMBER,  # the mean latency of the exposed replicas without any neighbour's effect
    slow_request_increase=_NUMBER,  # like the slowdown, for the share of slow requests; null if they are not counted
    at_least=_FLAG,  # the aggressor's bursts are too short for the windows, so the slowdown in a burst is larger
    added_wait=_NUMBER,  # for an estimate from pressure, the slowdown in seconds of waiting per CPU second
)

#: The window estimator's result for each pair. `activations` is the number of windows that the pair shared.
WINDOW_ESTIMATES = pa.unify_schemas(
    [
        WINDOW_PAIRS,
        make_schema(
            status=_STRING,
            verdict=_STRING,
            reason=_STRING,
            **dict.fromkeys(("slowdown", "low", "high", "probability", "effective_overlaps"), _NUMBER),
            activations=pa.int64(),
        ),
    ]
)


#: The window estimator's result for each workload. The three slowdowns are no neighbour's fault, and are null unless
#: the evidence is clear.
WORKLOAD_ASSESSMENTS = make_schema(
    workload=_STRING,
    signal=_STRING,  # latency, cpu_pressure or ''
    assessed=_FLAG,
    reason=_STRING,  # why the workload was not assessed, or only in part: a key of `WINDOW_EXPLANATIONS`, or ''
    replicas=pa.int64(),
    requests=_NUMBER,
    mean_latency_s=_NUMBER,
    window_s=_NUMBER,
    cpu_limit_slowdown=_NUMBER,
    own_load_slowdown=_NUMBER,
    load_curve=pa.list_(_NUMBER),  # see `featurestore.records.load_curves`; null unless any load slows it down
    cpu_inflation=_NUMBER,
)

#: The slowdowns that a node causes, and the replicas that are always slower than their peers.
NODE_CAUSES = make_schema(
    cause=_STRING,  # slow_node, overcommitted_node or slow_replica
    node=_STRING,
    victims=pa.list_(_STRING),
    slowdown=_NUMBER,  # mean over the affected requests
    periods=pa.list_(pa.list_(_NUMBER)),  # start and end in epoch seconds
    detail=_STRING,  # what is different about the node, as a phrase, or ''
)
#: The start of the ``detail`` of slow replicas that their node type explains.
NODE_TYPE_DETAIL: Final = "the node type is"

#: The resource class of each workload, and the 90th percentile of one pod's usage. Levels are low, medium or high.
WORKLOAD_PROFILES = make_schema(
    workload=_STRING,
    **dict.fromkeys(("dominant", "cpu", "memory", "network", "disk"), _STRING),
    **dict.fromkeys(("cpu_cores", "memory_bytes", "network_bytes_per_s", "disk_bytes_per_s"), _NUMBER),
)

#: How each workload and its neighbours affect each other. `featurestore.records.interference_classes` has the codes.
INTERFERENCE_PROFILES = make_schema(
    workload=_STRING,
    interference_class=_STRING,
    slowdown_caused=_NUMBER,  # mean over its neighbours; null if none was measured
    slowdown_suffered=_NUMBER,
    caused_through=_STRING,  # cpu, memory, network or disk, if the data can tell
    suffered_through=_STRING,
    class_source=_STRING,
    class_reason=_STRING,
    noisy_probability=_NUMBER,  # null if the side was measured
    sensitive_probability=_NUMBER,
    class_basis=_STRING,  # what the class rests on, such as "predicted from 0.9 cores in 3 runs"
    version=_STRING,  # of a function
    earlier_class=_STRING,  # the class that its previous version had last
)

#: The only `reason` that an assessed workload can have.
PARTLY_ASSESSED = "too_many_replicas"

#: Explanations of the codes in the `reason` of `WORKLOAD_ASSESSMENTS`.
WINDOW_EXPLANATIONS: Mapping[str, str] = {
    "no_latency_signal": "it reports neither request latency nor CPU pressure",
    "too_little_usage": "it reports no request latency, and its pressure says nothing below 1m of CPU usage",
    "too_little_history": "it has too little history",
    PARTLY_ASSESSED: "it has so many replicas that only those on some nodes were fitted",
    "no_neighbours": "it never shared a node with another workload",
}

#: The tables that are saved with a model to explain its pairs. Columns are in the store's order.
DETAIL_TABLES: Mapping[str, pa.Schema] = {
    "pair_evidence": pa.schema(
        [
            *(("victim", TEXT), ("aggressor", TEXT), ("estimate", _NUMBER), ("error", _NUMBER)),
            *(("inflation", _NUMBER), ("discovered", pa.bool_()), ("placebo", _NUMBER), ("placebo_error", _NUMBER)),
        ]
    ),
    "fits": make_schema(
        function=TEXT,
        runs=pa.int64(),
        reason=TEXT,
        **dict.fromkeys(("noise", "drift", *FACTORS, *DIMENSIONS, *LOG_SDS), _NUMBER),
        sensitivity_chance=_NUMBER,  # The probability that the function is sensitive.
        pressure_chance=_NUMBER,  # That it is noisy.
        sensitivity_is_high=_FLAG,
        pressure_is_high=_FLAG,
        sensitivity_is_measured=_FLAG,  # Whether its own runs say enough, without its usage.
        pressure_is_measured=_FLAG,
        basis=_STRING,  # What a prediction rests on, or ''.
        doubt=_STRING,  # The `ClassReason` if that decides nothing.
        last_version=_STRING,
    ),
    "baselines": make_schema(
        function=TEXT, node_type=TEXT, baseline_ms=_NUMBER, runs=pa.int64(), slowdown_multiplier=_NUMBER
    ),
    "covariates": pa.schema([("function", TEXT), ("covariate", TEXT), ("effect", _NUMBER)]),
    "window_pairs": WINDOW_PAIRS,
    "workload_assessments": WORKLOAD_ASSESSMENTS,
    "node_causes": NODE_CAUSES,
    "workload_profiles": WORKLOAD_PROFILES,
    "interference_profiles": INTERFERENCE_PROFILES,
}

#: The resources that each activation used. Amounts are in base units, and times are in UTC.
RESOURCE_USAGE = pa.schema(
    [
        pa.field("activation_id", pa.string()),
        pa.field("start", TIME),
        pa.field("end", TIME),
        pa.field("function", TEXT),
        pa.field("node", TEXT),
        pa.field("pod", TEXT),
        pa.field("method", TEXT),
        pa.field("latency_ms", pa.float64()),
        pa.field("vcores", pa.float64()),
        pa.field("memory_limit_bytes", pa.float64()),
        pa.field("cpu_seconds", pa.float64()),
        pa.field("memory_bytes", pa.float64()),
        pa.field("network_bytes", pa.float64()),
        pa.field("disk_bytes", pa.float64()),
    ]
)

#: The tables of the Parquet export. Files are at ``TABLE/cluster=C/day=D/node=N/*.parquet``, or at
#: ``TABLE/cluster=C`` for tables without a node. The schemas omit the cluster and the day. They list the node,
#: although it too is stored only in the path.
EXPORT_TABLES: Mapping[str, pa.Schema] = {
    "activations": pa.schema(
        [
            *(("node", _STRING), ("activation_id", _STRING), ("function", _STRING), ("version", _STRING)),
            *(("start", TIME), ("end", TIME), ("duration_ms", _NUMBER), ("init_ms", _NUMBER)),
            *(("status_code", pa.int32()), ("memory_mb", pa.int32()), ("timeout_ms", pa.int64())),
            *(("composite", _FLAG), ("pod", _STRING), ("node_type", _STRING), ("concurrency", pa.int32())),
            ("logged", _FLAG),
            ("parent_id", _STRING),
        ]
    ),
    "placements": pa.schema(
        [
            *(("node", _STRING), ("uid", _STRING), ("namespace", _STRING), ("pod", _STRING), ("function", _STRING)),
            *(("function_from", TIME), ("started", TIME), ("ended", TIME), ("last_seen", TIME)),
            *(("phase", _STRING), ("cpu_limit_cores", _NUMBER), ("memory_limit_bytes", _NUMBER)),
            *(("cpu_request_cores", _NUMBER), ("memory_request_bytes", _NUMBER)),
            *(("labels", _STRING), ("other_requests", _STRING), ("workload", _STRING)),
            ("anti_affinity", _STRING),
        ]
    ),
    "nodes": pa.schema(
        [
            *(
                ("node", _STRING),
                ("uid", _STRING),
                ("valid_from", TIME),
                ("valid_to", TIME),
                ("node_type", _STRING),
            ),
            *(("ready", _FLAG), ("schedulable", _FLAG)),
            *((name, _NUMBER) for name in ("cpu_cores", "memory_bytes", "pods")),
            *(("gpu_count", pa.int32()), ("gpu_model", _STRING), ("disk_type", _STRING)),
            ("network_bytes_per_s", _NUMBER),
            *((name, _STRING) for name in ("labels", "taints", "addresses", "conditions", "capacity")),
            *((name, _STRING) for name in ("allocatable", "kernel")),
            ("created", TIME),
        ]
    ),
    "usage": pa.schema(
        [
            ("node", _STRING),
            ("namespace", _STRING),
            ("name", _STRING),
            ("metric", _STRING),
            ("at", TIME),
            ("value", _NUMBER),
        ]
    ),
    "declared": pa.schema(
        [
            *(
                ("function", _STRING),
                ("node_type", _STRING),
                ("cpu_cores", _NUMBER),
                ("memory_bytes", _NUMBER),
            ),
            *(("network_bytes_per_s", _NUMBER), ("disk_bytes_per_s", _NUMBER), ("seen", TIME)),
            ("interference_class", _STRING),
        ]
    ),
    "workflows": pa.schema([("namespace", _STRING), ("workflow", _STRING), ("seen", TIME), ("document", _STRING)]),
    "windows": pa.schema([WINDOWS.field("node"), *(field for field in WINDOWS if field.name != "node")]),
    "workloads": WORKLOADS,
    "calls": CALLS,
}


def compute_usable_share(counts: Mapping[str, float]) -> float | None:
    """Return the expected share of the activations that training places on the right node, or None without any.

    `counts` holds the number of activations for each of `ATTRIBUTION_METHODS`, and the expected number as "usable".
    """
    by_method = [counts.get(name, 0.0) for name in ATTRIBUTION_METHODS]
    return counts["usable"] / sum(by_method) if any(by_method) else None


def describe_usable_share(counts: Mapping[str, float], below: float = MIN_USABLE_SHARE) -> tuple[str, str]:
    """Return a statement of the usable share and advice on raising it, or two empty strings unless it is `below`."""
    share = compute_usable_share(counts)
    if share is None or share >= below:
        return "", ""
    total = sum(counts.get(name, 0.0) for name in ATTRIBUTION_METHODS)
    n_unplaced = counts.get("none", 0.0)
    n_unknown = total * (1 - share)
    statement = f"usable share {int(100 * share)} %: {n_unknown:,.0f} of {total:,.0f} activations have no known node"
    if 2 * n_unplaced >= n_unknown:
        return statement, (
            "collect pod placements (configure [clusters.kubernetes] and run colocate collect), import them"
            " (colocate import placements), or import records with a node"
        )
    return statement, (
        "read the invokers' logs (set openwhisk.invoker_namespace, or run colocate import invoker-logs), or provide"
        " the pods' CPU usage at shorter steps"
    )


#: The column of the windows that holds the usage of each resource through which a neighbour can do harm.
USAGE_COLUMNS = {"cpu": "cpu_cores", "network": "network_bytes_per_s", "disk": "disk_bytes_per_s"}
