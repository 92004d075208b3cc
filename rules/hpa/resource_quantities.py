"""Parse and format the resource amounts in hardware intents (millicores, bytes or items).

Amounts use decimal arithmetic, so that 0.1 + 0.2 cores equals 0.3 cores. The error types of hardware intents are
defined here too.
"""

from collections.abc import Mapping
from decimal import Decimal
from typing import Final

from pipeline.errors import BadInput, ColocationError
from pipeline.objects.quantity import SUFFIX_SCALES, parse_quantity


class WrongType(BadInput):
    """A value in a request body has the wrong type for its field."""


class Contradiction(ColocationError):
    """Two intents, or an intent and a manifest, cannot both be satisfied."""


RawAmount = int | float | str

#: Accepted values of `units`, by resource. The first one is the default.
_CPU_UNITS: Final[Mapping[str, Decimal]] = {
    "cores": Decimal(1), "core": Decimal(1), "m": Decimal("0.001")
}  # fmt: skip
_MEMORY_UNITS: Final[Mapping[str, Decimal]] = {
    spelled: SUFFIX_SCALES[suffix]
    for suffix in ("M", "k", "G", "T", "Mi", "Ki", "Gi", "Ti")
    for spelled in (f"{suffix}B", suffix)
}
UNITS: Final[Mapping[str, Mapping[str, Decimal]]] = {"cpu": _CPU_UNITS, "memory": _MEMORY_UNITS}
#: Upper bound on amounts. Every JSON parser represents integers up to 2**53 exactly.
_MAX_AMOUNT: Final = 2**53


def is_extended_resource(resource: str) -> bool:
    """Return whether a resource is provided by a device plugin, such as `nvidia.com/gpu`."""
    return "/" in resource


def huge_page_size(resource: str) -> int:
    """Return the page size in bytes of a `hugepages-*` resource, or 0 for other resources.

    Raises:
        BadInput: If the size in the resource name is invalid.
    """
    if not resource.startswith("hugepages-"):
        return 0
    size = resource.removeprefix("hugepages-")
    quantity = parse_quantity(size)
    if quantity is None or not (page := int(quantity.value)):
        raise BadInput(f"spec.name: {resource}: {size!r} is not a valid page size")
    return page


def requires_equal_limit(resource: str) -> bool:
    """Return whether Kubernetes requires the request and limit of a resource to be equal."""
    return is_extended_resource(resource) or resource.startswith("hugepages-")


def parse_amount(resource: str, raw: RawAmount, units: str | None, field: str) -> int:
    """Convert a number or a Kubernetes quantity string to whole millicores, bytes or items.

    `units` applies to a value without a suffix, and defaults to cores for CPU and MB for memory. `field` names the
    value in error messages.

    Raises:
        WrongType: If the value is not a quantity.
        BadInput: If the value is too small, too large or fractional.
    """
    text = repr(raw) if isinstance(raw, float) else str(raw)
    quantity = parse_quantity(text.removeprefix("-") if not isinstance(raw, str) else text)
    if quantity is None:
        raise WrongType(f"{field}: {_abbreviate(raw)} is not a quantity such as 4, 0.5, 500m or 2Gi")
    value = -quantity.value if text.startswith("-") else quantity.value
    suffix = quantity.suffix if isinstance(raw, str) else ""  # the exponent in a float's repr() is not a unit
    scale = unit_scale(resource, units)
    if suffix and units:
        raise BadInput(f"spec.units: {units} conflicts with the suffix of {field} {raw}; remove one of them")
    if not suffix:
        value *= scale
    amount = value * 1000 if resource == "cpu" else value
    minimum = "1 millicore" if resource == "cpu" else "1"
    if amount < 1:
        raise BadInput(f"{field}: {_abbreviate(raw)} is less than {minimum}")
    if amount > _MAX_AMOUNT:
        raise BadInput(f"{field}: {_abbreviate(raw)} is more than any node has")
    if amount != int(amount):
        unit_name = "millicores" if resource == "cpu" else "units"
        raise BadInput(f"{field}: {_abbreviate(raw)} is not a whole number of {unit_name}")
    return int(amount)


def unit_scale(resource: str, units: str | None) -> Decimal:
    """Return the size of one unit in cores or bytes. Raises `BadInput` for an unknown unit."""
    valid_units = UNITS.get(resource)
    if valid_units is None:
        if units:
            raise BadInput(f"spec.units: {units}: not allowed for {resource}; only cpu and memory have units")
        return Decimal(1)
    if not units:
        return next(iter(valid_units.values()))
    if units not in valid_units:
        raise BadInput(f"spec.units: {units}: must be one of {', '.join(valid_units)}")
    return valid_units[units]


def format_amount(resource: str, amount: int) -> str:
    """Format millicores, bytes or items as the shortest Kubernetes quantity."""
    if resource == "cpu":
        return f"{amount // 1000}" if amount % 1000 == 0 else f"{amount}m"
    if is_extended_resource(resource):
        return str(amount)
    spellings = [str(amount)]
    for suffix in ("k", "M", "G", "T", "P", "Ki", "Mi", "Gi", "Ti", "Pi"):
        scale = int(SUFFIX_SCALES[suffix])
        if amount % scale == 0:
            spellings.append(f"{amount // scale}{suffix}")
    return min(spellings, key=len)


def parse_manifest_quantity(resource: str, raw: object, field: str) -> int:
    """Convert a quantity in a manifest to millicores, bytes or items, rounding up like the scheduler.

    Raises:
        BadInput: If the value is not a quantity.
    """
    quantity = parse_quantity(str(raw)) if isinstance(raw, (int, float, str)) else None
    if quantity is None:
        raise BadInput(f"{field}: {_abbreviate(raw)} is not a quantity such as 500m, 2 or 1.5Gi")
    amount = quantity.value * 1000 if resource == "cpu" else quantity.value
    return int(amount.to_integral_value(rounding="ROUND_CEILING"))


def _abbreviate(raw: object) -> str:
    text = repr(raw) if isinstance(raw, str) else str(raw)
    return text if len(text) <= 60 else text[:57] + "..."
