"""Validation of the filter parameters that the commands and the HTTP API share."""

import math
from collections.abc import Collection, Mapping
from typing import Final, Literal, get_args

from featurestore.records.interference_classes import InterferenceClass
from featurestore.records.verdicts import PairStatus, Verdict
from pipeline.errors import BadInput
from rules.regions.model import State
from rules.view.policy_settings import MODES

Dominant = Literal["cpu", "memory", "network", "disk", "mixed", "none"]
Outcome = Literal["patched", "held_out", "unchanged", "skipped"]

#: Valid values, by parameter name.
ENUM_PARAMETERS: Final[Mapping[str, tuple[str, ...]]] = {
    "status": tuple(status.value for status in PairStatus),
    "verdict": tuple(verdict.value for verdict in Verdict),
    "dominant": get_args(Dominant),
    "class": tuple(name.value for name in InterferenceClass),
    "mode": MODES,
    "outcome": get_args(Outcome),
    "state": tuple(state.value for state in State),
    "format": ("json", "csv"),
}

#: Valid range of each parameter that sets a lower bound on a column.
MINIMUM_PARAMETERS: Final[Mapping[str, tuple[float, float]]] = {
    "min_slowdown": (-1.0, math.inf),
    "min_probability": (0.0, 1.0),
}

_MAX_DIGITS: Final = 18


def check_parameters(parameters: Mapping[str, object], allowed: Collection[str]) -> None:
    """Raise `BadInput` if a query parameter's name is not in `allowed`, or its value is not one of its choices."""
    for name, value in parameters.items():
        if name not in allowed:
            hint = f"valid parameters: {', '.join(allowed)}" if allowed else "this route takes no parameters"
            raise BadInput(f"{name}: unknown parameter; {hint}")
        choices = ENUM_PARAMETERS.get(name)
        if choices is not None and value not in choices:
            raise BadInput(f"{name}: {value!r:.60} is not one of {', '.join(choices)}")


def parse_minimum(name: str, text: str) -> float:
    """Parse a ``min_slowdown`` or ``min_probability`` filter. Raise `BadInput` if it is out of range."""
    lowest, highest = MINIMUM_PARAMETERS[name]
    try:
        value = float(text)
    except ValueError:
        value = math.nan
    if not (math.isfinite(value) and lowest <= value <= highest):
        limits = f"of at least {lowest:g}" if math.isinf(highest) else f"from {lowest:g} to {highest:g}"
        raise BadInput(f"{name}: {text!r:.60} is not a number {limits}")
    return value


def parse_count(parameters: Mapping[str, str], name: str, default: int, maximum: int | None = None) -> int:
    """Parse an optional non-negative integer parameter, or raise `BadInput`."""
    text = parameters.get(name)
    if text is None:
        return default
    is_number = text.isascii() and text.isdigit() and len(text) <= _MAX_DIGITS
    if not is_number or (maximum is not None and int(text) > maximum):
        limits = f"of at least 0 and at most {_MAX_DIGITS} digits" if maximum is None else f"from 0 to {maximum}"
        raise BadInput(f"{name}: {text!r:.60} is not a whole number {limits}")
    return int(text)
