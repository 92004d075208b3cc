"""The compiled event loop of the cluster simulator."""

import numpy as np
from numpy.typing import NDArray

from featurestore.numeric.jit import jit

Floats = NDArray[np.float64]
Ints = NDArray[np.int64]
Bools = NDArray[np.bool_]


@jit
def _choose_node(
    f: int,
    policy: int,
    hosts: Bools,
    count: Floats,
    total: Floats,
    capacity: int,
    estimated_slowdown: Floats,
    speed: Floats,
    node_type: Ints,
    random_draw: float,
) -> int:
    """Return the node for an activation of function ``f``.

    Policy 0 picks a random node, 1 the least loaded one, and 2 the one with the lowest estimated cost. ``total`` [K]
    counts the running and the queued activations of each node.
    """
    nodes = len(node_type)
    best, lowest_cost = -1, 1e300
    offset = int(random_draw * nodes)
    for step in range(nodes):
        k = (step + offset) % nodes
        if not hosts[f, k]:
            continue
        if policy == 0:
            cost = (k * 0.7548776662 + random_draw * 97.0) % 1.0
        elif policy == 1:
            cost = total[k]
        else:
            cost = 0.5 * (speed[f, node_type[k]] - 1.0) + 0.06 * total[k]
            cost += 1.2 * max(0.0, (total[k] - 0.6 * capacity) / capacity) + (2.0 if total[k] >= capacity else 0.0)
            for b in range(count.shape[1]):
                if count[k, b] > 0:
                    cost += count[k, b] * (estimated_slowdown[f, b] + estimated_slowdown[b, f])
        if cost < lowest_cost - 1e-12:
            best, lowest_cost = k, cost
    return best


@jit
def _update_rates(
    k: int,
    capacity: int,
    running: Ints,
    busy: Ints,
    function: Ints,
    count: Floats,
    total: Floats,
    slowdown: Floats,
    multiplicative: bool,
    speed: Floats,
    crowding: Floats,
    node_type: Ints,
    sharing: Bools,
    backend: float,
    noise: float,
    remaining_work: Floats,
    rates: Floats,
) -> float:
    """Set the progress rates of the activations on node ``k``, and return the seconds until the first one ends."""
    next_end = 1e300
    overload = 2.0 * max(0.0, (total[k] - 0.6 * capacity) / capacity)
    for slot in range(busy[k]):
        i = running[k, slot]
        f = function[i]
        slow = 1.0
        for other in range(busy[k]):
            if other != slot:
                s = slowdown[f, function[running[k, other]]]
                slow = slow * (1.0 + s) if multiplicative else slow + s
        rate = 1.0 / (speed[f, node_type[k]] * slow * (1.0 + crowding[f] * overload) * noise)
        if sharing[f]:
            rate /= backend
        rates[i] = rate
        next_end = min(next_end, max(remaining_work[i], 0.0) / rate)
    return next_end


@jit
def simulate(
    function: Ints,
    arrival: Floats,
    work: Floats,
    slowdown: Floats,
    multiplicative: bool,
    speed: Floats,
    crowding: Floats,
    initialisation: Floats,
    hosts: Bools,
    node_type: Ints,
    sharing: Bools,
    backend: float,
    noisy: Floats,
    day: float,
    capacity: int,
    keep_warm: float,
    policy: int,
    estimated_slowdown: Floats,
    jitter: Floats,
    init_jitter: Floats,
    random_draw: Floats,
) -> tuple[Ints, Floats, Floats, Bools, Floats]:
    """Process all arrivals and completions in time order.

    Input arrays are indexed by activation [n], function [F] or node [K]. Times are in seconds.

    Returns:
        The node, start, end, cold-start flag and initialisation time of each activation.
    """
    n, nodes, functions = len(function), len(node_type), slowdown.shape[0]
    node = np.full(n, -1, np.int64)
    start, end = np.zeros(n), np.zeros(n)
    cold, init = np.zeros(n, np.bool_), np.zeros(n)
    remaining_work, rates = np.zeros(n), np.zeros(n)
    running = np.full((nodes, capacity), -1, np.int64)
    busy = np.zeros(nodes, np.int64)
    count, total, assigned = np.zeros((nodes, functions)), np.zeros(nodes), np.zeros(nodes)
    last_update, next_end = np.zeros(nodes), np.full(nodes, 1e300)
    last_used = np.full((nodes, functions), -1e300)
    head, tail = np.full(nodes, -1, np.int64), np.full(nodes, -1, np.int64)
    next_in_queue = np.full(n, -1, np.int64)
    users = sharing.sum()
    in_backend = 0
    backend_slowdown = 1.0
    arrived = 0
    while True:
        k = int(np.argmin(next_end))
        t = next_end[k]
        ending = True
        if arrived < n and arrival[arrived] <= t:
            t = arrival[arrived]
            ending = False
        elif t >= 1e300:
            break
        started = -1
        if ending:
            for slot in range(busy[k]):
                remaining_work[running[k, slot]] -= rates[running[k, slot]] * (t - last_update[k])
            last_update[k] = t
            slot = 0
            while slot < busy[k]:
                i = running[k, slot]
                if remaining_work[i] <= 1e-9 + rates[i] * t * 1e-12:  # Allow for rounding errors in times near t.
                    f = function[i]
                    end[i] = t
                    count[k, f] -= 1
                    total[k] -= 1
                    assigned[k] -= 1
                    last_used[k, f] = t
                    in_backend -= int(sharing[f])
                    busy[k] -= 1
                    running[k, slot] = running[k, busy[k]]
                else:
                    slot += 1
        else:
            i = arrived
            arrived += 1
            f = function[i]
            k = _choose_node(
                f, policy, hosts, count, assigned, capacity, estimated_slowdown, speed, node_type, random_draw[i, 0]
            )
            node[i] = k
            assigned[k] += 1
            if tail[k] >= 0:
                next_in_queue[tail[k]] = i
            else:
                head[k] = i
            tail[k] = i
        while head[k] >= 0 and busy[k] < capacity:
            i = head[k]
            head[k] = next_in_queue[i]
            if head[k] < 0:
                tail[k] = -1
            if started < 0 and not ending:
                for slot in range(busy[k]):
                    remaining_work[running[k, slot]] -= rates[running[k, slot]] * (t - last_update[k])
                last_update[k] = t
            started = i
            f = function[i]
            cold[i] = t - last_used[k, f] > keep_warm and count[k, f] == 0
            remaining_work[i] = work[i] * jitter[i]
            if cold[i]:
                init[i] = initialisation[f] * init_jitter[i]
                remaining_work[i] = remaining_work[i] * 1.08 + init[i] / speed[f, node_type[k]]
            start[i] = t
            last_used[k, f] = t
            count[k, f] += 1
            total[k] += 1
            in_backend += int(sharing[f])
            running[k, busy[k]] = i
            busy[k] += 1
        new_backend_slowdown = 1.0
        if users > 0:
            new_backend_slowdown = 1.0 + (backend - 1.0) * min(
                1.0, max(0.0, (in_backend - 0.25 * users) / (0.5 * users))
            )
        for other in range(nodes):
            if (other == k and (ending or started >= 0)) or (
                new_backend_slowdown != backend_slowdown and busy[other] > 0
            ):
                for slot in range(busy[other]):
                    remaining_work[running[other, slot]] -= rates[running[other, slot]] * (t - last_update[other])
                last_update[other] = t
                noise = noisy[other, min(int(t / day), noisy.shape[1] - 1)]
                until = _update_rates(
                    other,
                    capacity,
                    running,
                    busy,
                    function,
                    count,
                    total,
                    slowdown,
                    multiplicative,
                    speed,
                    crowding,
                    node_type,
                    sharing,
                    new_backend_slowdown,
                    noise,
                    remaining_work,
                    rates,
                )
                next_end[other] = t + until if busy[other] > 0 else 1e300
        backend_slowdown = new_backend_slowdown
    return node, start, end, cold, init
