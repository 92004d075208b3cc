"""The columns of a function's factors. They are apart from `schemas`, so that the SQL views need not load Arrow."""

import math
from collections.abc import Mapping
from typing import Any

#: The figures that users see, with their 90 % intervals. The sensitivity is the mean slowdown that a function
#: suffers. The pressure is the mean that it causes, divided by the mean sensitivity.
FACTORS = ("sensitivity", "sensitivity_low", "sensitivity_high", "pressure", "pressure_low", "pressure_high")

#: The factors by dimension, which predict a pair that never met. They are 0 in a dimension that the model does not
#: use, and null if the figure is null or the snapshot is older than they are.
SENSITIVITIES = ("sensitivity_1", "sensitivity_2", "sensitivity_3", "sensitivity_4")
PRESSURES = ("pressure_1", "pressure_2", "pressure_3", "pressure_4")
DIMENSIONS = (*SENSITIVITIES, *PRESSURES)

#: Each function's part of the standard deviation of the log of such a prediction, as victim and as aggressor.
LOG_SDS = ("sensitivity_log_sd", "pressure_log_sd")
#: The 90 % interval of a prediction reaches this many standard deviations, and then the error of any measurement.
INTERVAL_SDS = 1.645
INTERVAL_MARGIN = 0.025


def multiply_factors(victim: Mapping[str, Any], aggressor: Mapping[str, Any]) -> Any:
    """Return the slowdown that the `DIMENSIONS` of two functions predict. The values are numbers or arrays."""
    return sum(victim[own] * aggressor[other] for own, other in zip(SENSITIVITIES, PRESSURES, strict=True))


def predict_interval(slowdown: Any, victim_log_sd: Any, aggressor_log_sd: Any) -> tuple[Any, Any]:
    """Return the interval of a log-normal slowdown with the given mean. The values are numbers or arrays."""
    variance = victim_log_sd**2 + aggressor_log_sd**2
    low, high = (slowdown * math.e ** (sds * variance**0.5 - variance / 2) for sds in (-INTERVAL_SDS, INTERVAL_SDS))
    return (low - INTERVAL_MARGIN) * (low > INTERVAL_MARGIN) + 0.0, high + INTERVAL_MARGIN
