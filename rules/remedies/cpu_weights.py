"""A model of how CPU requests, which the kernel uses as weights, decide how long a service waits for a CPU.

A pod's weight is spread over the cores on which it runs. On a core that it shares with a busy aggressor, a victim
runs at the speed ``s = its weight / both weights``. A processor-sharing queue with the load ``u`` then takes
``(1 - u) / (s - u)`` times as long as it does alone. Real waits are shorter, because the kernel favours tasks that
have slept. Only ratios of the model's waits are therefore used, to scale a slowdown that was measured.
"""

from typing import Final, NamedTuple

#: With cgroup v2, all smaller requests can get the same weight.
_MIN_WEIGHT_CORES: Final = 0.025
#: A victim that needs more than its share queues without bound. This bounds its wait instead.
_MIN_SPARE_SPEED: Final = 0.02


class Demand(NamedTuple):
    """One pod's CPU request and its usage, in cores."""

    request: float
    usage: float


def predict_wait(victim: Demand, aggressor: Demand) -> float:
    """Return the time that the victim waits for a CPU next to the busy aggressor, relative to its latency alone."""
    cores = max(1.0, 2 * victim.usage)  # A service is assumed to spread so that no core is more than half full.
    weight = max(victim.request, _MIN_WEIGHT_CORES) / cores
    rival = max(aggressor.request, _MIN_WEIGHT_CORES) / max(1.0, aggressor.usage)
    load = victim.usage / cores
    speed = weight / (weight + rival)
    return max((1 - load) / max(speed - load, _MIN_SPARE_SPEED) - 1, 1e-9)  # Callers divide by it.
