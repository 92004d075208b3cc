"""The tables of what a fit knows beside its pairs, apart from what fills them: who only reads them fits nothing.

The table of what activations used, apart from what works it out: who only reads it compiles nothing.

The tables of an export: what learning reads of a cluster's history, as Parquet that any engine reads.

``TABLE/cluster=C/day=D/node=N/*.parquet`` below one directory, a path or the URL of an object store; declared
profiles and workflows, which have no day, are in ``TABLE/cluster=C``. Values in paths are percent-encoded, as Hive
has them; a node that is not known has the name `UNKNOWN`, which every reader takes for null.

How activations are placed on nodes: the methods by name, and what is said where most have no certain one.
"""

from collections.abc import Mapping

import pyarrow as pa

from featurestore.arrow import TEXT, TIME

_NUMBER = pa.float64()

#: Every table of details, with its columns in the store's order.
DETAIL_TABLES: Mapping[str, pa.Schema] = {
    "pair_evidence": pa.schema(
        [
            *(("victim", TEXT), ("aggressor", TEXT), ("estimate", _NUMBER), ("error", _NUMBER)),
            *(("inflation", _NUMBER), ("discovered", pa.bool_()), ("placebo", _NUMBER), ("placebo_error", _NUMBER)),
        ]
    ),
    "fits": pa.schema(
        [("function", TEXT), ("runs", pa.int64()), ("reason", TEXT), ("noise", _NUMBER), ("drift", _NUMBER)]
    ),
    "base_times": pa.schema([("function", TEXT), ("node_type", TEXT), ("base_ms", _NUMBER)]),
    "controls": pa.schema([("function", TEXT), ("control", TEXT), ("moved", _NUMBER)]),
    "comparisons": pa.schema(
        [
            *(("victim", TEXT), ("aggressor", TEXT), ("alone", pa.int64()), ("naive", _NUMBER)),
            *((f"{part}_part", _NUMBER) for part in ("own", "others", "node_types", "rest")),
            *(("cold_beside", _NUMBER), ("cold_without", _NUMBER)),
        ]
    ),
}


#: The columns of what is kept of each activation; amounts in base units, times in UTC.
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


_TIME = pa.timestamp("us", tz="UTC")
_STRING, _NUMBER_EXPORTED, _FLAG = pa.string(), pa.float64(), pa.bool_()


#: The columns of every table, without the cluster and the day, which stand in the path alone. So does the node, the
#: first column of those that have a day: of activations where their record names it, of placements and specifications
#: their own, of samples that of the pod.
EXPORT_TABLES: Mapping[str, pa.Schema] = {
    "activations": pa.schema(
        [
            *(("node", _STRING), ("activation_id", _STRING), ("function", _STRING), ("version", _STRING)),
            *(("start", _TIME), ("end", _TIME), ("duration_ms", _NUMBER_EXPORTED), ("init_ms", _NUMBER_EXPORTED)),
            *(("status_code", pa.int32()), ("memory_mb", pa.int32()), ("timeout_ms", pa.int64())),
            *(("composite", _FLAG), ("pod", _STRING), ("node_type", _STRING)),
        ]
    ),
    "placements": pa.schema(
        [
            *(("node", _STRING), ("uid", _STRING), ("namespace", _STRING), ("pod", _STRING), ("function", _STRING)),
            *(("function_from", _TIME), ("started", _TIME), ("ended", _TIME), ("last_seen", _TIME)),
            *(("phase", _STRING), ("cpu_limit_cores", _NUMBER_EXPORTED), ("memory_limit_bytes", _NUMBER_EXPORTED)),
            *(("cpu_request_cores", _NUMBER_EXPORTED), ("memory_request_bytes", _NUMBER_EXPORTED)),
            *(("labels", _STRING), ("other_requests", _STRING)),
        ]
    ),
    "nodes": pa.schema(
        [
            *(
                ("node", _STRING),
                ("uid", _STRING),
                ("valid_from", _TIME),
                ("valid_to", _TIME),
                ("node_type", _STRING),
            ),
            *(("ready", _FLAG), ("schedulable", _FLAG)),
            *((name, _NUMBER_EXPORTED) for name in ("cpu_cores", "memory_bytes", "pods")),
            *(("gpu_count", pa.int32()), ("gpu_model", _STRING), ("disk_type", _STRING)),
            ("network_bytes_per_s", _NUMBER_EXPORTED),
            *((name, _STRING) for name in ("labels", "taints", "addresses", "conditions", "capacity")),
            *((name, _STRING) for name in ("allocatable", "kernel")),
        ]
    ),
    "usage": pa.schema(
        [
            ("node", _STRING),
            ("namespace", _STRING),
            ("name", _STRING),
            ("metric", _STRING),
            ("at", _TIME),
            ("value", _NUMBER_EXPORTED),
        ]
    ),
    "declared": pa.schema(
        [
            *(
                ("function", _STRING),
                ("node_type", _STRING),
                ("cpu_cores", _NUMBER_EXPORTED),
                ("memory_bytes", _NUMBER_EXPORTED),
            ),
            *(("network_bytes_per_s", _NUMBER_EXPORTED), ("disk_bytes_per_s", _NUMBER_EXPORTED), ("seen", _TIME)),
        ]
    ),
    "workflows": pa.schema([("namespace", _STRING), ("workflow", _STRING), ("seen", _TIME), ("document", _STRING)]),
}


ATTRIBUTION_METHODS = ("exact", "node", "inferred", "ambiguous", "none", "given")
EXACT, NODE, INFERRED, AMBIGUOUS, NONE, GIVEN = range(6)

#: Whose node is certain enough to be evidence.
CERTAIN_METHODS = (EXACT, NODE, INFERRED, GIVEN)

#: What would tell the node of activations that have none.
UNATTRIBUTED_HINT = (
    "placements of their pods ([clusters.kubernetes], colocate collect), or a node in imported records, would tell it"
)


def describe_unattributed(counts: Mapping[str, float]) -> str:
    """Say that most activations have no certain node, given their *counts* by method; "" where most have one."""
    number = [round(counts.get(name, 0.0)) for name in ATTRIBUTION_METHODS]
    every, certain = sum(number), sum(number[code] for code in CERTAIN_METHODS)
    return f"{every - certain:,} of {every:,} activations have no certain node" if 2 * certain < every else ""
