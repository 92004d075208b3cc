"""The wait for a CPU that a node's load, or one neighbour, predicts.

References:
    Sakasegawa, Ann. Inst. Statist. Math. 29 (1977) 67 (the mean wait in a queue with several servers).
    Kleinrock, J. ACM 14 (1967) 242 (processor sharing). Scarf, in Studies in the Mathematical Theory of Inventory and
    Production (1958) 201 (the mean excess of a random load).
"""

from typing import NamedTuple

import numpy as np

from featurestore.array_types import Floats, Mask


def predict_queue_wait(busy_cores: Floats, capacity: Floats) -> Floats:
    """Return the mean wait per CPU second on a node, or 0 if its capacity is unknown."""
    idle_cores = np.maximum(capacity - busy_cores, 0.01 * capacity)
    return np.asarray(np.nan_to_num(predict_full(busy_cores, capacity) / idle_cores))


def predict_full(busy_cores: Floats, capacity: Floats) -> Floats:
    """Return the chance that all c CPUs are busy at the utilisation u: ``u ** (sqrt(2 (c + 1)) - 1)``."""
    utilisation = np.minimum(busy_cores / capacity, 0.99)
    return np.asarray(utilisation ** _find_power(capacity))


def predict_stretch(busy_cores: Floats, capacity: Floats, inflation: float) -> Floats:
    """Return the time that a request takes at a load, as a multiple of its CPU time on an idle node.

    Its CPU time grows by the factor ``exp(inflation)`` until the node is full. Its wait is the chance that all CPUs
    are busy. Beyond a full node, both continue along their tangents. Unlike the wait of a steady queue, that stays
    finite, because an overload lasts only minutes. The result and its slope rise with `busy_cores`.
    """
    load = np.maximum(busy_cores / capacity, 0.0)
    utilisation = np.minimum(load, 1.0)
    power = _find_power(np.maximum(capacity, 1.0))
    cpu_time = np.exp(inflation * utilisation)
    return np.asarray(cpu_time + utilisation**power + (power + inflation * cpu_time) * (load - utilisation))


class NodeLoad(NamedTuple):
    """Each node's cores, those that are usually busy, and those that pods other than functions keep busy."""

    capacity: Floats
    busy: Floats
    busy_with_others: Floats


def predict_sharing(victim_cores: Floats, culprit_cores: Floats, nodes: NodeLoad) -> Floats:
    """Return by how much one run of a culprit slows a victim through the CPU, on average over the nodes.

    The cores are those that each uses while it runs alone: 0.3 is one thread that waits 70 % of the time, and 2 is
    two threads. Threads that exceed the node's cores share them equally, and the other pods' threads come and go at
    random. `predict_stretch` cannot serve here. It describes many small requests, and would slow two threads on two
    idle cores.
    """
    capacity, _, background = (np.reshape(values, (-1, *[1] * np.ndim(victim_cores))) for values in nodes)

    def stretch(threads: Floats) -> Floats:
        excess = threads + background - capacity
        return np.asarray(1.0 + (excess + np.sqrt(excess**2 + background)) / (2.0 * capacity))

    threads = np.maximum(victim_cores, 1.0)
    both_run = stretch(threads + np.maximum(culprit_cores, 1.0)) / stretch(threads) - 1.0
    return np.asarray(np.minimum(victim_cores, 1.0) * np.minimum(culprit_cores, 1.0) * both_run.mean(axis=0))


def _find_power(capacity: Floats) -> Floats:
    return np.sqrt(2 * (capacity + 1)) - 1


def has_many_idle_cpus(busy_cores: Floats, capacity: Floats) -> Mask:
    """Flag the nodes that have more than two idle CPUs, and half of all or twice the square root of their number."""
    many = np.minimum(capacity / 2, 2 * np.sqrt(capacity))
    return np.asarray(capacity - busy_cores > np.maximum(many, 2.0))
