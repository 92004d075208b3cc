"""Storage classes and exact size arithmetic, matching the csi-baremetal driver.

A volume in a volume group takes whole 4 MiB extents. A new group gets the drive's size rounded down to extents, minus
one extent if the remainder cannot hold 1 MiB of metadata. A volume that takes a whole drive is aligned to 1 MiB.
"""

from typing import Final

MIB: Final = 2**20
EXTENT: Final = 4 * MIB
#: Caps that keep sums within 64 bits. A capped volume is larger than any capped drive, so it never fits.
_MAX_CAPACITY: Final = 2**59
_MAX_VOLUME_SIZE: Final = 2**60

#: Capacity classes that can serve each requested class, in order of preference.
CLASS_FALLBACKS: Final = {
    "HDDLVG": ("HDDLVG", "HDD"),
    "SSDLVG": ("SSDLVG", "SSD"),
    "NVMELVG": ("NVMELVG", "NVME"),
    "SYSLVG": ("SYSLVG",),
    "HDD": ("HDD",),
    "SSD": ("SSD",),
    "NVME": ("NVME",),
    "ANY": ("ANY", "HDD", "SSD", "NVME"),
}


def normalize_class(media: str) -> str:
    """Convert a StorageClass's `storageType` to a drive class such as HDD or SSDLVG, or ANY if unknown."""
    name = media.strip().upper()
    return name if name in CLASS_FALLBACKS else "ANY"


def is_volume_group(storage_class: str) -> bool:
    """Return whether volumes of this class share a drive through an LVM volume group."""
    return storage_class.endswith("LVG")


def allocated_size(size: int, storage_class: str) -> int:
    """Round a volume's size up to whole extents, or to whole MiB if it takes a whole drive."""
    unit = EXTENT if is_volume_group(storage_class) else MIB
    return min(-(-max(size, 1) // unit) * unit, _MAX_VOLUME_SIZE)


def usable_size(size: int, capacity_class: str, *, shared: bool) -> int:
    """Return how many of a drive's free bytes volumes can use, in a volume group (`shared`) or as a whole."""
    size = min(max(0, size), _MAX_CAPACITY)
    if not shared:
        return size // MIB * MIB
    if is_volume_group(capacity_class):
        return size // EXTENT * EXTENT
    whole = size // EXTENT * EXTENT
    return max(0, whole - EXTENT if size - whole < MIB else whole)


def format_size(size: int) -> str:
    """Format bytes as GiB, or as MiB below 1 GiB, truncated to two decimals."""
    unit, name = (2**30, "GiB") if size >= 2**30 else (MIB, "MiB")
    return f"{size * 100 // unit / 100:g} {name}"
