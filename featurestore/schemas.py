"""Arrow schemas for a model's diagnostic tables, per-activation resource usage and the Parquet export.

The module also names the attribution methods, which are the ways to find the node on which an activation ran.

They are separate from the code that fills them, so that readers do not have to import SciPy or Numba.
"""

from collections.abc import Mapping

import pyarrow as pa

from featurestore.arrow_conversion import TEXT, TIME

_STRING, _NUMBER, _FLAG = pa.string(), pa.float64(), pa.bool_()

#: Ways to find the node of an activation. `featurestore.features.attribution` defines each method.
ATTRIBUTION_METHODS = ("exact", "node", "inferred", "ambiguous", "none", "given")
EXACT, NODE, INFERRED, AMBIGUOUS, NONE, GIVEN = range(6)
#: The methods whose node is certain enough for training.
CERTAIN_METHODS = (EXACT, NODE, INFERRED, GIVEN)

#: Advice for users whose activations have no known node.
UNATTRIBUTED_HINT = (
    "collect pod placements (configure [clusters.kubernetes] and run colocate collect), or import records with a node"
)

#: The tables that are saved with a model to explain its pairs. Columns are in the store's order.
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
            *(("composite", _FLAG), ("pod", _STRING), ("node_type", _STRING)),
        ]
    ),
    "placements": pa.schema(
        [
            *(("node", _STRING), ("uid", _STRING), ("namespace", _STRING), ("pod", _STRING), ("function", _STRING)),
            *(("function_from", TIME), ("started", TIME), ("ended", TIME), ("last_seen", TIME)),
            *(("phase", _STRING), ("cpu_limit_cores", _NUMBER), ("memory_limit_bytes", _NUMBER)),
            *(("cpu_request_cores", _NUMBER), ("memory_request_bytes", _NUMBER)),
            *(("labels", _STRING), ("other_requests", _STRING)),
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
        ]
    ),
    "workflows": pa.schema([("namespace", _STRING), ("workflow", _STRING), ("seen", TIME), ("document", _STRING)]),
}


def describe_unattributed(counts: Mapping[str, float]) -> str:
    """Return a warning if the node of most activations could not be determined, and otherwise "".

    `counts` holds the number of activations for each of `ATTRIBUTION_METHODS`.
    """
    by_method = [round(counts.get(name, 0.0)) for name in ATTRIBUTION_METHODS]
    total, certain = sum(by_method), sum(by_method[code] for code in CERTAIN_METHODS)
    return f"{total - certain:,} of {total:,} activations have no known node" if 2 * certain < total else ""
