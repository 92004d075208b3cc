"""The words for a shortage of each resource, which the reports and the plan share."""

from typing import Final, NamedTuple

from featurestore.records.incidents import SharedResource
from pipeline.monitoring.counted_resources import COUNTED_RESOURCES


class ShortageWording(NamedTuple):
    """The fields of the same names in `pipeline.monitoring.counted_resources.CountedResource`."""

    shortage: str
    next_step: str
    hint: str = "filled more page cache"


SHORTAGE_WORDING: Final[dict[str, ShortageWording]] = {
    SharedResource.MEMORY: ShortageWording(
        "ran out of memory",
        "Read the node's kernel log, which lists every process at a kill.",
    ),
    SharedResource.DISK_SPACE: ShortageWording(
        "ran out of disk space",
        "Check the sizes of the logs, images and emptyDir volumes on the node.",
        "wrote to the disk",
    ),
    SharedResource.DISK: ShortageWording(
        "had a saturated disk",
        "Run pidstat -d on the node when it recurs, and check the disk's burst credits.",
    ),
    SharedResource.CPU: ShortageWording("ran out of CPU", "Run top on the node when it recurs."),
    **{
        name: ShortageWording(resource.shortage, resource.next_step, resource.hint)
        for name, resource in COUNTED_RESOURCES.items()
    },
}
