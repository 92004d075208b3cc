"""A second model of latency, which shares no formula with the product or with `clustersim`.

A thread waits as Erlang's C formula says for the node's real number of cores. CPU time does not rise with the load,
but with the cache that the neighbours occupy, whether they are busy or not.
"""

from typing import Final, NamedTuple

import numpy as np
from scipy.stats import poisson

from featurestore.array_types import Floats
from testbed.simulation.independent import clustersim as sim

#: Beyond this load, requests are shed, and the wait grows only in proportion to the demand.
_MAX_LOAD: Final = 0.97


class Caches(NamedTuple):
    """By workload, the cores' worth of cache that a pod occupies, and its slowdown if others occupy all of it."""

    footprint: Floats
    sensitivity: Floats

    def solve(self, rows: sim.Rows, isolated: bool = False) -> sim._State:
        """Return the usage and the latency of each row, like `clustersim._model_hardware`."""
        cell = np.arange(len(rows["cell"])) if isolated else rows["cell"]
        footprint = self.footprint[rows["workload"]]
        occupied = (np.bincount(cell, footprint)[cell] - footprint) / rows["vcpus"]
        stretch = 1 + self.sensitivity[rows["workload"]] * occupied
        wanted = np.minimum(rows["work"] * np.where(rows["batch"], 1, stretch), rows["limit"])
        demand = np.bincount(cell, wanted).astype(float)
        cores = np.ones(len(demand))
        cores[cell] = rows["vcpus"]
        cpu = wanted / np.maximum(demand / cores, 1)[cell]
        wait = _wait_by_erlang(demand, cores)[cell]
        latency = rows["cpu_s"] * stretch * (1 + wait) + rows["idle_s"]
        disk = cpu / stretch * rows["disk_mb"]
        return sim._State(cpu, latency, np.zeros(len(cpu)), disk, -np.expm1(-cpu * (wait + 0.005)))


def _wait_by_erlang(demand: Floats, cores: Floats) -> Floats:
    """Return the mean wait per CPU second."""
    busy = np.minimum(demand, _MAX_LOAD * cores) + 1e-9
    blocked = np.exp(poisson.logpmf(cores, busy) - poisson.logcdf(cores, busy))
    queued = blocked / (1 - busy / cores * (1 - blocked))
    return np.asarray(queued / (cores - busy) * demand / busy)
