"""Arrow schemas of the batches that collectors and importers pass to the store.

Timestamps have microsecond resolution and are in UTC. JSON objects and arrays are stored as strings.
"""

from collections.abc import Mapping
from enum import IntEnum

import pyarrow as pa

#: Timestamp type of all tables.
TIME = pa.timestamp("us", tz="UTC")


def make_schema(**fields: pa.DataType) -> pa.Schema:
    """Build a schema from column names and types, in argument order."""
    return pa.schema([pa.field(name, kind) for name, kind in fields.items()])


#: One row per node, as listed at time `at`.
NODES = make_schema(
    node=pa.string(),
    uid=pa.string(),
    at=TIME,
    node_type=pa.string(),
    ready=pa.bool_(),
    schedulable=pa.bool_(),
    cpu_cores=pa.float64(),
    memory_bytes=pa.float64(),
    pods=pa.float64(),
    gpu_count=pa.int32(),
    gpu_model=pa.string(),
    disk_type=pa.string(),
    network_bytes_per_s=pa.float64(),
    labels=pa.string(),
    taints=pa.string(),
    addresses=pa.string(),
    conditions=pa.string(),
    capacity=pa.string(),
    allocatable=pa.string(),
    kernel=pa.string(),
    created=TIME,
)

#: One row per finite sample of a node or a drive (the `scope`). The usage of pods is in `WINDOWS`.
USAGE = make_schema(
    scope=pa.string(), namespace=pa.string(), name=pa.string(), metric=pa.string(), at=TIME, value=pa.float64()
)

#: One row per bound pod, as listed at time `at`. `started` is the kubelet's start time, or else the creation time.
#: `ended` is null until the pod terminates. `function` comes from the labels or from an unambiguous pod name, and
#: `named` is true if the name alone identifies it. `function_from` is the time at which a watch saw the function
#: label appear. If it is null, the store derives it from earlier observations. `workload` is the pod's top owner, or
#: null if it is not known.
PLACEMENTS = make_schema(
    uid=pa.string(),
    namespace=pa.string(),
    pod=pa.string(),
    node=pa.string(),
    at=TIME,
    function=pa.string(),
    named=pa.bool_(),
    started=TIME,
    ended=TIME,
    phase=pa.string(),
    cpu_limit_cores=pa.float64(),
    memory_limit_bytes=pa.float64(),
    cpu_request_cores=pa.float64(),
    memory_request_bytes=pa.float64(),
    other_requests=pa.string(),
    anti_affinity=pa.string(),  # The required terms as a JSON list of `PodSelection`, or null if there are none.
    labels=pa.string(),
    function_from=TIME,
    workload=pa.string(),
    decision=pa.string(),  # The ID of the webhook's decision, or null if the pod was not patched.
    exits=pa.string(),  # See `pipeline.objects.exit_reports.encode_exits`. The store adds them to the earlier ones.
    priority=pa.int64(),
)

#: Prefix of the `uid` of imported placements, which have no Kubernetes UID.
IMPORTED_UID_PREFIX = "import:"

#: One row per pod and time window. `time` is the start of the window and `seconds` its length. A collected pod is
#: named ``namespace/name``. `node_type` and `zone` are '' if unknown. `requests`, `latency_sum_s`, `slow_requests`
#: (those above a threshold that is fixed for the workload) and `failed_requests` are totals, and the other
#: measurements are means. The first three describe successful requests, so `requests` excludes the failed ones.
#: `node_steal_ratio` is the share of the node's CPU time that the hypervisor took, and `node_busy_ratio` the share
#: that was not idle. Null means missing, not zero. Where the collector has adjusted `latency_sum_s` to the usual mix
#: of requests, `unadjusted_latency_sum_s` has the measured value.
WINDOWS = make_schema(
    time=TIME,
    seconds=pa.float64(),
    workload=pa.string(),
    pod=pa.string(),
    node=pa.string(),
    node_type=pa.string(),
    zone=pa.string(),
    requests=pa.float64(),
    latency_sum_s=pa.float64(),
    slow_requests=pa.float64(),
    cpu_cores=pa.float64(),
    memory_bytes=pa.float64(),
    network_bytes_per_s=pa.float64(),
    disk_bytes_per_s=pa.float64(),
    throttled_ratio=pa.float64(),
    cpu_pressure=pa.float64(),
    memory_pressure=pa.float64(),
    cpu_request_cores=pa.float64(),
    cpu_limit_cores=pa.float64(),
    node_cpu_cores=pa.float64(),
    node_steal_ratio=pa.float64(),
    io_pressure=pa.float64(),
    node_busy_ratio=pa.float64(),
    cpu_full_pressure=pa.float64(),
    memory_request_bytes=pa.float64(),
    memory_limit_bytes=pa.float64(),
    failed_requests=pa.float64(),
    unadjusted_latency_sum_s=pa.float64(),
)

#: A measured share of the time can slightly exceed 1. Above this value, it is an error.
MAX_RATIO = 1.5

#: The columns of `WINDOWS` that hold measurements.
WINDOW_MEASUREMENTS = tuple(WINDOWS.names[WINDOWS.names.index("requests") :])

#: One row per workload, as seen at time `at`. `workload` is ``namespace/kind/name``, and `kind` is spelled as in the
#: Kubernetes API. `selector` is a LabelSelector without revision hashes as JSON, or null if it could not be read.
#: `latency_source` names the latency metric, or is ''. Requests above its bucket `slow_bucket` (``le``) are slow.
WORKLOADS = make_schema(
    workload=pa.string(),
    namespace=pa.string(),
    kind=pa.string(),
    name=pa.string(),
    selector=pa.string(),
    latency_source=pa.string(),
    at=TIME,
    slow_bucket=pa.string(),
    request_mix=pa.string(),  # A `pipeline.collectors.windows.request_mix.RequestMix` as JSON, or null.
)

#: One row per caller, callee and window of `WINDOWS`, summed over pods. `caller` is a workload. `callee` is a
#: workload, or the host of a backend, which never contains a slash. `address` is the host that the caller's namespace
#: reported, or ''. `calls` counts requests or TCP connections, including failed ones, and `duration_s` is their total
#: time. Null means unknown. `is_confirmed` is true if the callee is a workload and the namespaces of both ends report
#: the call. Otherwise the row is only the caller's word. An empty `caller` stands for the callee's requests that no
#: other confirmed row has timed, such as those in span metrics. Such a row is always confirmed.
CALLS = make_schema(
    time=TIME,
    seconds=pa.float64(),
    caller=pa.string(),
    callee=pa.string(),
    address=pa.string(),
    calls=pa.float64(),
    duration_s=pa.float64(),
    is_confirmed=pa.bool_(),
)

#: One row per workflow object.
WORKFLOWS = make_schema(namespace=pa.string(), workflow=pa.string(), document=pa.string())

#: One row per storage object. `document` is a record of `pipeline.disk_records` as JSON.
DISKS = make_schema(kind=pa.string(), namespace=pa.string(), name=pa.string(), document=pa.string())

#: One row per consistent region. `members` is a JSON array of PE IDs. `spans` is a JSON array of the most recent
#: drains and resets, each with the keys kind, seq, started (epoch milliseconds) and milliseconds.
REGIONS = make_schema(
    namespace=pa.string(),
    name=pa.string(),
    stream_job=pa.string(),
    region=pa.int32(),
    trigger=pa.string(),
    state=pa.string(),
    healthy=pa.bool_(),
    current_seq_id=pa.int64(),
    last_completed_seq_id=pa.int64(),
    reset_attempts=pa.int64(),
    max_reset_attempts=pa.int64(),
    average_drain_ms=pa.int64(),
    average_reset_ms=pa.int64(),
    last_consistent_at=TIME,
    last_reset_at=TIME,
    last_completed_drain=pa.int64(),
    last_completed_reset=pa.int64(),
    pes=pa.int32(),
    members=pa.string(),
    spans=pa.string(),
)

#: One row per imported activation. The store extracts the same columns from OpenWhisk's JSON records.
ACTIVATIONS = make_schema(
    activation_id=pa.string(),
    function=pa.string(),
    version=pa.string(),
    kind=pa.string(),
    start=TIME,
    end=TIME,
    duration_ms=pa.float64(),
    init_ms=pa.float64(),
    wait_ms=pa.float64(),
    status_code=pa.int32(),
    memory_mb=pa.int32(),
    timeout_ms=pa.int64(),
    concurrency=pa.int32(),
    composite=pa.bool_(),
    caused_by=pa.string(),
    node=pa.string(),
    pod=pa.string(),
    node_type=pa.string(),
    parent_id=pa.string(),
)


#: The further columns of an activation that the Parquet export writes, and an import reads back. `is_tail_sampled` is
#: null unless the run was traced. The columns ``traced_*`` describe its pod, as in the store's ``traced_pods``.
RUN_DETAILS = make_schema(
    caller=pa.string(),
    weight=pa.float64(),
    is_tail_sampled=pa.bool_(),
    call_ms=pa.float64(),
    calls=pa.list_(
        pa.struct(make_schema(callee=pa.string(), host=pa.string(), calls=pa.int32(), wait_ms=pa.float64()))
    ),
    traced_service=pa.string(),
    traced_namespace=pa.string(),
    traced_workload=pa.string(),
)


class Hop(IntEnum):
    """The kind of link between a parent span and its child: within a process, by a call, or by a message."""

    NONE = 0
    CALL = 1
    MESSAGE = 2


class Role(IntEnum):
    """The meaning of a span. Only `WORK` can be a run; `pipeline.importers.traces.roles` decides that."""

    INNER = 0
    WORK = 1
    CALL = 2
    WAIT = 3
    PROBE = 4
    POLL = 5
    CONNECTION = 6
    GATEWAY = 7
    BROKER = 8


#: One row per span of a trace. The columns after `host` are null unless its role is `Role.WORK`.
SPANS = make_schema(
    trace_id=pa.string(),
    span_id=pa.string(),
    parent_id=pa.string(),
    role=pa.int8(),
    hop=pa.int8(),
    start=TIME,
    end=TIME,
    host=pa.string(),  # The other end of a call.
    former_function=pa.string(),  # The name that a store of version 36 has for the function. It is not stored.
    function=pa.string(),
    service=pa.string(),  # The part of the function's name before the operation, or null if it has none.
    process=pa.int64(),  # A checksum of the attributes that tell containers apart.
    is_sidecar=pa.bool_(),
    namespace=pa.string(),  # '' if unknown.
    pod=pa.string(),
    node=pa.string(),
    workload=pa.string(),
    version=pa.string(),
    is_cold=pa.bool_(),
    has_failed=pa.bool_(),
    weight=pa.float64(),  # The number of runs that it stands for, or null if it does not say.
    is_tail_sampled=pa.bool_(),
)

#: One row per activation that an invoker logged at time `at`. `pod` is the pod that served it. If the invoker runs
#: plain containers instead of pods, `pod` is null and `node` is the invoker's own node.
LOGGED_PODS = make_schema(activation_id=pa.string(), at=TIME, pod=pa.string(), node=pa.string())

#: One row per declared function profile and node type ('' means all types). Values are per second of execution.
PROFILES = make_schema(
    function=pa.string(),
    node_type=pa.string(),
    cpu_cores=pa.float64(),
    memory_bytes=pa.float64(),
    network_bytes_per_s=pa.float64(),
    disk_bytes_per_s=pa.float64(),
    interference_class=pa.string(),
)

#: The values of ``interference_class``. The last one withdraws an earlier class.
INTERFERENCE_CLASSES = ("noisy", "sensitive", "both", "neutral", "unknown")

#: Schemas by `Batch.table`.
TABLES: Mapping[str, pa.Schema] = {
    "nodes": NODES,
    "usage": USAGE,
    "placements": PLACEMENTS,
    "workflows": WORKFLOWS,
    "regions": REGIONS,
    "activations": ACTIVATIONS,
    "logged_pods": LOGGED_PODS,
    "spans": SPANS,
    "profiles": PROFILES,
    "disks": DISKS,
    "windows": WINDOWS,
    "workloads": WORKLOADS,
    "calls": CALLS,
}

#: Usage metric names by scope. Units are cores, bytes, bytes per second or fractions of time.
METRICS: Mapping[str, tuple[str, ...]] = {
    "node": (
        "cpu_cores",
        "memory_bytes",
        "network_receive_bytes_per_s",
        "network_transmit_bytes_per_s",
        "disk_read_bytes_per_s",
        "disk_write_bytes_per_s",
        "cpu_pressure",
        "memory_pressure",
        "io_pressure",
        "network_speed_bytes_per_s",
    ),
    "pod": (
        "cpu_cores",
        "memory_bytes",
        "network_receive_bytes_per_s",
        "network_transmit_bytes_per_s",
        "disk_read_bytes_per_s",
        "disk_write_bytes_per_s",
        "cpu_throttled",
        "cpu_pressure",
        "cpu_full_pressure",
        "io_pressure",
        "memory_pressure",
    ),
    "drive": (
        "busy_ratio",
        "read_operations_per_s",
        "write_operations_per_s",
        "read_bytes_per_s",
        "write_bytes_per_s",
        "latency_s",
    ),
}
