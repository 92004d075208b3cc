"""Parsing of Kubernetes quantities such as ``500m`` or ``1.5Gi``.

The grammar is that of apimachinery's ``resource.Quantity``, without negative values. The parser in the official
Python client is not used, because it accepts text that the API server rejects, such as ``1K`` and ``NaN``.
"""

import math
import re
from collections.abc import Mapping
from decimal import Context, Decimal
from functools import lru_cache
from typing import Final, NamedTuple

from pipeline.errors import BadInput

_GRAMMAR: Final = re.compile(r"\+?([0-9]++\.?[0-9]*+|\.[0-9]+)([eE][+-]?[0-9]++|[KMGTPE]i|[numkMGTPE]|)")
_POWERS_OF_TEN: Final = {"n": -9, "u": -6, "m": -3, "": 0, "k": 3, "M": 6, "G": 9, "T": 12, "P": 15, "E": 18}
_POWERS_OF_TWO: Final = {"Ki": 10, "Mi": 20, "Gi": 30, "Ti": 40, "Pi": 50, "Ei": 60}

#: Multiplier of each unit suffix.
SUFFIX_SCALES: Final[Mapping[str, Decimal]] = {
    **{suffix: Decimal(10) ** power for suffix, power in _POWERS_OF_TEN.items()},
    **{suffix: Decimal(2) ** power for suffix, power in _POWERS_OF_TWO.items()},
}

#: Longer text, which the API server accepts too, is kept out of the cache.
_MAX_LENGTH = 1000
#: The API server stores amounts such as 1e308, whose sums overflow. They are capped to fit a 64-bit integer.
_MAX_AMOUNT = 2.0**62
#: An amount that overflows is infinite, and not an error.
_ARITHMETIC: Final = Context(traps=[])
_MAX_VALUE: Final = Decimal("1e999")


class Quantity(NamedTuple):
    """A decimal value in base units, and the unit suffix or exponent that it was written with, if any."""

    value: Decimal
    suffix: str


@lru_cache(maxsize=16384)
def parse_quantity(text: str) -> Quantity | None:
    """Parse a quantity with decimal arithmetic. Return None if the text is not a valid, non-negative quantity."""
    match = _GRAMMAR.fullmatch(text)
    if match is None:
        return None
    number, suffix = match.groups()
    if suffix in SUFFIX_SCALES:
        value = _ARITHMETIC.multiply(Decimal(number), SUFFIX_SCALES[suffix])
    else:
        value = _ARITHMETIC.create_decimal(f"{number}e{_read_exponent(suffix[1:])}")
    return Quantity(min(value, _MAX_VALUE), suffix)


def _read_exponent(text: str) -> int:
    """Keep the low 32 bits, as Kubernetes does. They depend only on the last 32 digits."""
    magnitude = int(text.lstrip("+-")[-32:])
    exponent = -magnitude if text.startswith("-") else magnitude
    return (exponent + 2**31) % 2**32 - 2**31


def parse_amount(field: str, raw: object) -> float:
    """Convert a quantity string or a number to base units (cores, bytes or items).

    Raises:
        BadInput: If the value is not a quantity, is negative or is not finite. The message names `field`.
    """
    amount = math.nan
    if isinstance(raw, str):
        parse = parse_quantity if len(raw) <= _MAX_LENGTH else parse_quantity.__wrapped__
        if (quantity := parse(raw)) is not None:
            amount = min(float(quantity.value), _MAX_AMOUNT)
    elif isinstance(raw, (int, float)) and not isinstance(raw, bool):
        amount = float(Decimal(raw))  # unlike float(raw), this does not raise for a huge integer
    if not 0 <= amount < math.inf:
        raise BadInput(f"{field}: {_abbreviate(raw)} is not a quantity such as 500m, 2 or 1.5Gi")
    return min(amount, _MAX_AMOUNT)


def _abbreviate(raw: object) -> str:
    text = repr(raw)
    return text if len(text) <= 60 else text[:57] + "..."
