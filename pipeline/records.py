"""Immutable records produced by the pipeline. Times are in UTC and quantities in base units.

Nodes, pods and workflows are structs. High-volume data (usage samples and activations) is passed as columns in a
`Batch`.
"""

import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from datetime import datetime
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from pipeline.errors import SourceError

if TYPE_CHECKING:  # Commands that only read results start without these libraries.
    import numpy as np
    import numpy.typing as npt
    import pyarrow as pa

Labels = Mapping[str, str]


class Taint(msgspec.Struct, frozen=True, gc=False):
    """A node taint. The effect is NoSchedule, PreferNoSchedule or NoExecute."""

    key: str
    effect: str
    value: str = ""


class Node(msgspec.Struct, frozen=True):
    """A node's specification and conditions at one point in time.

    Attributes:
        node_type: Stable name of the hardware.
        capacity: Amount of each resource, including extended resources, in cores, bytes or items.
        allocatable: Amount of each resource that is available to pods, in the same units.
        kernel: Operating system kernel release, or None if the node does not report it.
        os_image: The same for the name of its operating system's image.
    """

    name: str
    uid: str
    node_type: str
    labels: Labels
    taints: tuple[Taint, ...]
    addresses: Mapping[str, str]
    conditions: Mapping[str, str]
    capacity: Mapping[str, float]
    allocatable: Mapping[str, float]
    schedulable: bool
    ready: bool
    gpu_count: int = 0
    gpu_model: str = ""
    disk_type: str = ""
    network_bytes_per_s: float | None = None
    kernel: str | None = None
    created: datetime | None = None
    os_image: str | None = None


class SelectorRequirement(msgspec.Struct, frozen=True, gc=False):
    """One requirement of a label selector. The operator is In, NotIn, Exists or DoesNotExist."""

    key: str
    operator: str
    values: tuple[str, ...] = ()


class PodSelection(msgspec.Struct, frozen=True, gc=False):
    """The pods and the topology key of a required pod affinity or anti-affinity term.

    Attributes:
        requirements: Label requirements. None selects no pods, and an empty tuple selects all pods.
        topology_key: Node label that defines the topology domains.
        namespaces: Namespaces in which to look for pods.
        namespace_requirements: Label requirements that select additional namespaces, or None for no others.
    """

    requirements: tuple[SelectorRequirement, ...] | None
    topology_key: str
    namespaces: tuple[str, ...]
    namespace_requirements: tuple[SelectorRequirement, ...] | None = None


class SpreadConstraint(msgspec.Struct, frozen=True, gc=False):
    """A required topology spread constraint over the pods in the pod's namespace.

    Attributes:
        honors_affinity: Count only nodes that match the pod's node affinity and node selector.
        honors_taints: Count only nodes whose taints the pod tolerates.
    """

    requirements: tuple[SelectorRequirement, ...] | None
    topology_key: str
    max_skew: int
    min_domains: int = 1
    honors_affinity: bool = True
    honors_taints: bool = False


class Pod(msgspec.Struct, frozen=True):
    """The fields of a pod that placement history and recommendations need.

    Attributes:
        node: Node name, or an empty string if the pod is not bound yet.
        requests: Effective requests as the scheduler computes them, including init containers and overhead.
        started: Start time reported by the kubelet, or until then the time of the binding to a node, if any.
        ended: Time at which the last container of a terminated pod finished, otherwise None.
        affinity: Required pod affinity terms.
        anti_affinity: Required pod anti-affinity terms.
        spread: Required topology spread constraints.
    """

    namespace: str
    name: str
    uid: str
    node: str
    phase: str
    labels: Labels
    annotations: Labels
    requests: Mapping[str, float]
    limits: Mapping[str, float]
    created: datetime
    started: datetime | None = None
    ended: datetime | None = None
    owner_kind: str = ""
    owner_name: str = ""
    tolerations: tuple[Mapping[str, object], ...] = ()
    priority: int = 0
    affinity: tuple[PodSelection, ...] = ()
    anti_affinity: tuple[PodSelection, ...] = ()
    spread: tuple[SpreadConstraint, ...] = ()

    @property
    def terminal(self) -> bool:
        """Whether the pod has terminated and no longer uses node capacity."""
        return self.phase in ("Succeeded", "Failed")


class WorkflowAction(msgspec.Struct, frozen=True, rename="camel", omit_defaults=True):
    """One function of a workflow, as declared by the workflow's author.

    CPU is in cores and memory in bytes. The optimisation goal, the importance and the profile levels are lower case.

    Attributes:
        extra_resources: Required hardware, by node label or short name (``gpu``, ``diskType``).
        preferred_resources: Preferred hardware, with the same keys.
        performance_profile: Level of use (``low``, ``medium`` or ``high``) of each resource.
        annotations: The action's annotations, unchanged.
    """

    name: str
    id: str = ""
    version: str = ""
    runtime: str = ""
    optimization_goal: str = ""
    importance: str = ""
    cpu_request: float | None = None
    cpu_limit: float | None = None
    memory_request: float | None = None
    memory_limit: float | None = None
    extra_resources: dict[str, bool | int | float | str] = {}
    preferred_resources: dict[str, bool | int | float | str] = {}
    performance_profile: dict[str, str] = {}
    uses_service: tuple[str, ...] = ()
    annotations: dict[str, object] = {}


class Workflow(msgspec.Struct, frozen=True, rename="camel", omit_defaults=True):
    """A workflow object and its actions.

    Attributes:
        cluster: Target cluster, or an empty string if the workflow names none.
        order: Action IDs in execution order.
        annotations: The object's annotations, unchanged.
    """

    namespace: str
    name: str
    id: str = ""
    cluster: str = ""
    execution: str = ""
    native: bool = False
    platform: str = ""
    order: tuple[str, ...] = ()
    actions: tuple[WorkflowAction, ...] = ()
    annotations: dict[str, object] = {}


@dataclass(frozen=True, slots=True)
class Series:
    """A Prometheus time series.

    `times` (epoch seconds, ascending) and `values` have the same length. Values may be NaN.
    """

    labels: Labels
    times: npt.NDArray[np.float64]
    values: npt.NDArray[np.float64]


@dataclass(frozen=True, slots=True)
class Listing:
    """A complete Kubernetes list: the raw JSON items and the resource version to start a watch from."""

    items: tuple[msgspec.Raw, ...]
    resource_version: str


@dataclass(frozen=True, slots=True)
class Period:
    """The half-open time interval [since, until), in UTC."""

    since: datetime
    until: datetime


#: Reasons for a gap where the source answered but had no data: none at all, or none for some running pods.
NO_DATA_REASONS: Final = ("empty", "missing_usage")


@dataclass(frozen=True, slots=True)
class Gap:
    """A time range [since, until) that a source did not deliver completely, with an error code and a description."""

    since: datetime
    until: datetime
    reason: str
    message: str


@dataclass(frozen=True, slots=True)
class NodeAddress:
    """A name or address that a node had from `since` until at most `until`. None means no known limit."""

    address: str
    node: str
    since: datetime | None = None
    until: datetime | None = None


@dataclass(frozen=True, slots=True)
class Rejection:
    """An invalid object, time series or record that was skipped.

    `what` names the item and `why` gives the reason. Both names appear in the JSON output of ``colocate import``.
    """

    what: str
    why: str


@dataclass(frozen=True, slots=True)
class NoRuns:
    """The number of spans of one kind that did not become runs, with an example."""

    kind: str
    spans: int
    example: str

    def __str__(self) -> str:
        return f"{self.kind}: {self.spans:,}, such as {self.example}"


class Bookmark(NamedTuple):
    """The end of a line in a file: its offset after decompression, its number, and its length and CRC-32."""

    offset: int
    lines: int
    line_length: int
    line_checksum: int


class FilePosition(NamedTuple):
    """The position up to which a collection has read a file.

    Attributes:
        size: The size in bytes at which nothing was left to read.
        modified_ns: The time of the file's last change, in epoch nanoseconds.
        start_checksum: Finds the position again after the file was renamed.
        bookmark: Where to continue.
        problem: Why the file could not be read to its end, or "".
    """

    size: int
    modified_ns: int
    start_checksum: int
    bookmark: Bookmark
    problem: str = ""


@dataclass(frozen=True, slots=True)
class Batch:
    """The data that one collection produced for one table.

    Attributes:
        table: Table name, a key of `pipeline.schemas.TABLES`.
        rows: The data as an Arrow table.
        files: The data as files of JSON records, which DuckDB reads directly, or the files that `rows` came from.
            A collection deletes them once the batch is stored.
        rejected: Items that could not be parsed.
        watermark: Time up to which the source has now been collected, or None to leave the watermark unchanged.
        scope: Part of the source that the watermark applies to, such as an OpenWhisk namespace.
        failures: Requests that failed while the rest succeeded. They make the job run partial.
        complete: Whether the rows are a full list, so that missing objects were deleted. False for watch events.
        gaps: Ranges for which successful requests returned too little data. They are collected again.
        positions: How far these rows have advanced some files, by path. None means that a file is gone.
        has_more: Whether the collector has a further batch for the same period.
        no_runs: The spans among the rows that cannot be runs.
        parts: In place of `rows`, activations that may exceed the memory. They can be iterated more than once.
    """

    table: str
    rows: pa.Table | None = None
    files: tuple[Path, ...] = ()
    rejected: tuple[Rejection, ...] = ()
    watermark: datetime | None = None
    scope: str = ""
    failures: tuple[SourceError, ...] = ()
    complete: bool = True
    gaps: tuple[Gap, ...] = ()
    positions: Mapping[str, FilePosition | None] = field(default_factory=dict)
    has_more: bool = False
    no_runs: tuple[NoRuns, ...] = ()
    parts: Iterable[pa.Table] = ()


#: Path to the pod template for each workload kind. The pod specification is under ``spec`` in the template.
POD_TEMPLATE_PATHS: Final[Mapping[str, tuple[str, ...]]] = {
    "Deployment": ("spec", "template"),
    "StatefulSet": ("spec", "template"),
    "DaemonSet": ("spec", "template"),
    "ReplicaSet": ("spec", "template"),
    "ReplicationController": ("spec", "template"),
    "Job": ("spec", "template"),
    "CronJob": ("spec", "jobTemplate", "spec", "template"),
}


class KubeContext(NamedTuple):
    """How kubectl reaches a cluster.

    Attributes:
        name: The name of the context, or "" inside the cluster.
        kubeconfig: The kubeconfig files in the order of ``KUBECONFIG``, or none for the default file.
    """

    name: str = ""
    kubeconfig: tuple[str, ...] = ()


class ClusterSelection(NamedTuple):
    """The matcher that selects one of a server's clusters, and the quoted names of the first few others."""

    match: str
    others: tuple[str, ...]

    def describe(self) -> str:
        """Say what was read and what was left out."""
        return (
            f"Prometheus holds several clusters. Only {self.match} was read, which has the kubeconfig's nodes, and"
            f" not {', '.join(self.others)}."
        )


class LatencySource(NamedTuple):
    """A workload's latency metric, the bucket (``le``) above which a request is slow, and its usual mix as JSON."""

    metric: str
    slow_bucket: str | None = None
    request_mix: str | None = None


class NodeFacts(NamedTuple):
    """A node's hardware type, cloud instance type, zone, capacities, and Unix time of creation.

    A name may be empty, and a capacity NaN.
    """

    node_type: str = ""
    instance_type: str = ""
    zone: str = ""
    cpu_cores: float = math.nan
    memory_bytes: float = math.nan
    allocatable_bytes: float = math.nan
    created: float = 0.0


class PodResources(NamedTuple):
    """The requests and limits of a pod that has existed since a Unix time. A missing limit is NaN."""

    since: float = 0.0
    cpu_request: float = math.nan
    cpu_limit: float = math.nan
    memory_request: float = math.nan
    memory_limit: float = math.nan


class PodAddress(NamedTuple):
    """An IP address that a pod had between two Unix times."""

    since: float
    until: float
    address: str
