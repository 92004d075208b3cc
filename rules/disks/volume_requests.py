"""Work out which volumes a pod needs from the csi-baremetal driver."""

from dataclasses import dataclass

from pipeline.disk_records import DRIVER, STORAGE_GROUP, CapacityRequest, DiskPod, Volume
from rules.disks.inventory import DiskIndex
from rules.disks.sizes import normalize_class


@dataclass(frozen=True, slots=True)
class VolumeRequests:
    """The volumes that a pod still needs, those it already has, and the objects that do not exist yet."""

    requests: tuple[CapacityRequest, ...]
    bound: tuple[Volume, ...]
    missing: tuple[str, ...]


def volume_requests(pod: DiskPod, inventory: DiskIndex) -> VolumeRequests:
    """List the volumes that a pod needs, skipping lost claims, claims without a class and other CSI drivers.

    Claims and storage classes that do not exist yet are listed in `missing`; planning must wait for them.
    """
    templates = {claim.name: claim for claim in pod.templates}
    requests: list[CapacityRequest] = []
    bound: list[Volume] = []
    missing: list[str] = []
    for name in pod.claims:
        claim = inventory.claims.get((pod.namespace, name)) or templates.get(name)
        if claim is None:
            missing.append(f"claim {pod.namespace}/{name}")
            continue
        if claim.phase == "Bound" or claim.volume:
            volume = inventory.volumes.get(claim.volume)
            if volume and volume.namespace == pod.namespace:
                bound.append(volume)
            continue
        if claim.phase == "Lost" or not claim.storage_class:
            continue
        storage_class = inventory.classes.get(claim.storage_class)
        if storage_class is None:
            missing.append(f"storage class {claim.storage_class}")
        elif storage_class.provisioner == DRIVER:
            group = claim.labels.get(STORAGE_GROUP, "")
            requests.append(CapacityRequest(name, normalize_class(storage_class.media), claim.size, group))
    return VolumeRequests(tuple(requests), tuple(bound), tuple(dict.fromkeys(missing)))


@dataclass(frozen=True, slots=True, eq=False)
class PodVolumes:
    """Input of the rule that checks which nodes can hold a pod's volumes: the pod and the cluster's drives.

    If `symmetric` is set, the required disk anti-affinity of pods that already use a drive is enforced too.
    """

    pod: DiskPod
    inventory: DiskIndex
    symmetric: bool = False
