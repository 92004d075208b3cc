"""What fits on a capacity, to the byte: extents of volume groups, metadata of new ones, whole drives.

As the driver does it: a volume in a group takes whole extents of 4 MiB; a new group on an empty drive has the drive's
size rounded down to extents, and one extent less where what is left over is too little for the metadata (1 MiB); a
volume that takes a whole drive is aligned to 1 MiB.
"""

from functools import lru_cache
from typing import Final

MIB: Final = 2**20
EXTENT: Final = 4 * MIB
#: No drive offers more, and a volume never takes more, which no drive offers: sums stay 64-bit numbers.
_MAX_CAPACITY: Final = 2**59
_MAX_VOLUME_SIZE: Final = 2**60

#: The classes in which a request of each class is looked for, in order. Text that is no class means ANY.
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
    """Return the class that a StorageClass's ``storageType`` asks for."""
    asked = media.strip().upper()
    return asked if asked in CLASS_FALLBACKS else "ANY"


@lru_cache(maxsize=64)
def is_volume_group(storage_class: str) -> bool:
    """Say whether volumes of the class share a drive, in a volume group."""
    return storage_class.endswith("LVG")


def allocated_size(size: int, storage_class: str) -> int:
    """Return what a volume of *size* takes: whole extents in a group, else whole MiB."""
    unit = EXTENT if is_volume_group(storage_class) else MIB
    return min(-(-max(size, 1) // unit) * unit, _MAX_VOLUME_SIZE)


def usable_size(size: int, capacity_class: str, *, shared: bool) -> int:
    """Return what of a capacity of class *held_as* and *size* volumes can have that *share* it, or take all of it."""
    size = min(max(0, size), _MAX_CAPACITY)
    if not shared:
        return size // MIB * MIB
    if is_volume_group(capacity_class):
        return size // EXTENT * EXTENT
    whole = size // EXTENT * EXTENT
    return max(0, whole - EXTENT if size - whole < MIB else whole)


def format_size(size: int) -> str:
    """Return *size* for a person: GiB, cut off after two digits, or MiB below one."""
    unit, name = (2**30, "GiB") if size >= 2**30 else (MIB, "MiB")
    return f"{size * 100 // unit / 100:g} {name}"
