"""For each resource that a culprit can take, the field or practice that limits its use, and what that costs.

`remedies.options.restrain` adds the numbers and the patch where the measurements and the manifest allow it.
"""

from typing import Final, NamedTuple

from featurestore.records.incidents import SharedResource
from pipeline.monitoring.counted_resources import COUNTED_RESOURCES

#: Only a fit blames the network, so it is no `SharedResource`.
NETWORK: Final = "network"


class Restraint(NamedTuple):
    """The ways in which a culprit's owner can limit its use of one resource.

    Attributes:
        task: What to do, as an infinitive.
        cost: What the owner loses.
        condition: What the field needs, or why there is no field.
    """

    task: str
    cost: str
    condition: str = ""


RESTRAINTS: Final[dict[str, Restraint]] = {
    SharedResource.CPU: Restraint("run fewer threads or pods, or set a CPU limit", "Its work takes longer."),
    SharedResource.MEMORY: Restraint("set a memory limit", "It is then killed instead of its neighbours."),
    SharedResource.DISK: Restraint(
        "read and write more slowly, or use another disk",
        "Its work takes longer.",
        "Kubernetes cannot limit I/O, so this needs a rate limit or less parallelism in the program.",
    ),
    SharedResource.DISK_SPACE: Restraint(
        "keep its data on a persistent volume, or limit its ephemeral storage",
        "A volume has a price. At a limit, its pod is evicted and loses its local data.",
        "The volume helps only if it is not on the node's own disk, as a local-path or hostPath volume is.",
    ),
    NETWORK: Restraint(
        "limit its bandwidth",
        "Its transfers take longer.",
        "The bandwidth annotations work only with the CNI bandwidth plugin or Cilium's bandwidth manager, and are"
        " ignored without one. The program can also limit its own rate.",
    ),
    **{name: Restraint(row.restraint, row.restraint_cost, row.advice) for name, row in COUNTED_RESOURCES.items()},
}
#: The fields that limit how many pods of a kind of workload start at once.
START_FIELDS: Final = {
    "Service": "lower its max-scale, or keep pods warm with min-scale",
    "Deployment": "lower maxSurge and maxUnavailable, and set minReadySeconds to the length of a start",
    "DaemonSet": "lower maxUnavailable, and set minReadySeconds to the length of a start",
    "StatefulSet": "use podManagementPolicy: OrderedReady, and set minReadySeconds to the length of a start",
}
#: The same for a workload with a HorizontalPodAutoscaler.
AUTOSCALED_START_FIELDS: Final = (
    "limit the scaleUp policy of its autoscaler and the maxSurge of its rollouts, or raise minReplicas"
)
