"""The counted resources: a node has a fixed number of each, and pods fail when it is used up.

Each is one row of `COUNTED_RESOURCES`. ``docs/how-to/add-a-counted-resource.md`` shows how to add one.
"""

from dataclasses import dataclass
from typing import Final

from pipeline.node_timeline import NodeCount, PodCount, PodSeries

#: A resource is short from this share of its limit.
FULL_SHARE: Final = 0.95


@dataclass(frozen=True, slots=True, kw_only=True)
class CountedResource:
    """How a counted resource is measured, and what to do if it runs out.

    Attributes:
        name: Its value in `featurestore.records.incidents.SharedResource`.
        label: Its name in a sentence.
        unit: What is counted, in the plural.
        node_usage: The gauge of the node's usage.
        node_limits: The gauges of the node's limit. The lowest one applies.
        node_free: If there is no such gauge, the gauge of what is left.
        node_label: The label that names the node, if the exporter is not scraped at the node's address.
        pod_usage: cAdvisor's gauge of a pod's usage.
        device_label: If there is no such gauge, the label of `node_usage` that names the device of a pod. The pods
            that share a device cannot be told apart, so they are only suspects.
        min_growth: Less growth than this explains nothing.
        blind_spot: The usage by pods that `pod_usage` misses. Without one, the rest is work outside pods.
        related_usage: What makes a pod a suspect if `pod_usage` does not explain a shortage.
        hint: The evidence against a suspect whose usage is not known, as a phrase after its name.
        ends_processes: Whether programs crash if they cannot get any, instead of becoming slow.
        shortage: What happened, as a phrase after the node's name.
        next_step: What to do if no culprit can be named.
        restraint: How a culprit's owner can limit its use, as an infinitive.
        restraint_cost: What the owner loses by that.
        advice: Why no field of a pod limits it, and what the node's operator can do.
    """

    name: str
    label: str
    unit: str
    node_usage: str
    node_limits: tuple[str, ...] = ()
    node_free: str = ""
    node_label: str = ""
    pod_usage: str = ""
    device_label: str = ""
    min_growth: float
    blind_spot: str = ""
    related_usage: PodSeries | None = None
    hint: str = ""
    ends_processes: bool = False
    shortage: str
    next_step: str
    restraint: str = "use fewer"
    restraint_cost: str = "It needs a change in the program."
    advice: str = ""

    @property
    def used(self) -> NodeCount:
        """The key of the node's usage in a timeline."""
        return NodeCount(self.name)

    @property
    def limit(self) -> NodeCount:
        """The key of the node's limit."""
        return NodeCount(self.name, is_limit=True)

    @property
    def of_pods(self) -> PodCount:
        """The key of each pod's usage, or of the usage of the device that it shares with another workload."""
        return PodCount(self.name)


CONNTRACK: Final = CountedResource(
    name="conntrack",
    label="conntrack entries",
    unit="connections",
    node_usage="node_nf_conntrack_entries",
    node_limits=("node_nf_conntrack_entries_limit",),
    pod_usage="container_sockets",
    min_growth=50,
    blind_spot="a closed connection stays in the table, but has no socket",
    related_usage=PodSeries.SENT_BYTES,
    hint="sent more traffic",
    shortage="had a full conntrack table",
    next_step="Run conntrack -L on the node, or raise kube-proxy's conntrack.maxPerCore.",
    restraint="reuse its connections, or open fewer at a time",
    advice="No field of a pod limits its connections. A higher conntrack.maxPerCore of kube-proxy gives more room.",
)
PROCESS_IDS: Final = CountedResource(
    name="process_ids",
    label="process IDs",
    unit="threads",
    node_usage="node_processes_threads",
    node_limits=("node_processes_max_threads", "node_processes_max_processes"),
    pod_usage="container_threads",
    min_growth=100,
    blind_spot="a process that has exited keeps its ID until its parent waits for it",
    ends_processes=True,
    shortage="ran out of process IDs",
    next_step="Run ps -eo nlwp,stat,comm --sort=-nlwp on the node, and look for many threads or zombies.",
    restraint="limit its threads and processes, and reap those that have exited",
    advice="No field of a pod limits them. The kubelet's podPidsLimit does, for all pods, which then fail at it.",
)
GPU_MEMORY: Final = CountedResource(
    name="gpu_memory",
    label="GPU memory",
    unit="MiB",
    node_usage="DCGM_FI_DEV_FB_USED",
    node_free="DCGM_FI_DEV_FB_FREE",
    node_label="Hostname",
    device_label="UUID",
    min_growth=256,
    hint="uses the same GPU",
    ends_processes=True,
    shortage="ran out of GPU memory",
    next_step="Run nvidia-smi on the node to see the memory of each process, or give each pod its own GPU.",
    restraint="cap the GPU memory that its framework allocates",
    restraint_cost="Its models or batches have to be smaller.",
    advice="Time-slicing does not limit the memory of a pod. MIG or MPS does, if the device plugin is set up for it.",
)

#: The counted resources by name.
COUNTED_RESOURCES: Final = {resource.name: resource for resource in (CONNTRACK, PROCESS_IDS, GPU_MEMORY)}
