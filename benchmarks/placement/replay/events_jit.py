"""Numba kernels and data structures that simulate activations running on nodes. See `replay` for the model."""

from typing import NamedTuple

from featurestore.array_types import Floats, Ints
from featurestore.numeric.jit import jit

#: A time after all events.
NEVER = 1e300
#: Columns of the usage arrays.
CPU, MEMORY = 0, 1


class ReplayInput(NamedTuple):
    """The workload to replay. Activations are in order of arrival, and times are in seconds.

    Attributes:
        function: Function of each activation.
        pod: Recorded pod of each activation.
        arrival: Arrival time of each activation.
        work: Duration of each activation when it runs alone on its fastest node type.
        owner: Function of each pod, or -1 for a pod that serves no activations.
        node_type: Type of each node.
        duration_factor: How many times longer a function takes on a node type than on its fastest one, shape
            (n_functions, n_node_types).
        indptr: Row boundaries of the victim-by-aggressor slowdown matrix in CSR format.
        aggressor: Its columns, ascending within a row.
        slowdown: Its values, which are not negative.
        cpu: Cores that one activation of each function uses.
        memory: Bytes that one pod of each function uses.
    """

    function: Ints
    pod: Ints
    arrival: Floats
    work: Floats
    owner: Ints
    node_type: Ints
    duration_factor: Floats
    indptr: Ints
    aggressor: Ints
    slowdown: Floats
    cpu: Floats
    memory: Floats


class ReplayState(NamedTuple):
    """The mutable state of the discrete-event simulation of activations on nodes.

    The kernels change the arrays in place. -1 and NaN mean "none" or "not yet".

    Attributes:
        node: Node on which each activation ran.
        served_by: Pod that served each activation.
        start: Start time of each activation.
        end: End time of each activation.
        remaining_work: Work that each activation has left at its node's `progress_time`.
        slowdown_factor: One plus the slowdowns from each activation's current co-runners.
        head: First element of each node's linked list of running activations.
        next_in_list: Next activation in its node's list, or in its function's waiting list.
        previous_in_list: Previous activation in its node's list.
        progress_time: Time up to which each node's activations have advanced.
        next_end_tree: Binary tree of minima over the next end time of each node. The root is element 1.
        next_arrival: Index of the next activation to arrive, shape (1,).
        pod_node: Node of each pod.
        ring: The live pods, function by function, for round-robin dispatch.
        ring_first: Start of each function's part of `ring`.
        ring_position: Position of each pod in `ring`.
        ring_size: Number of live pods of each function.
        ring_turn: Round-robin counter of each function.
        wait_head: First waiting activation of each function.
        wait_tail: Last waiting activation of each function.
        usage: Current CPU and memory usage of each node, shape (n_nodes, 2).
        usage_integral: Integral of `usage` up to `usage_time`.
        usage_time: Time of each node's last integration.
        running: Number of running activations in each pod.
        busy_seconds: Integral of `running` up to `busy_time`.
        busy_time: Time of each pod's last integration.
    """

    node: Ints
    served_by: Ints
    start: Floats
    end: Floats
    remaining_work: Floats
    slowdown_factor: Floats
    head: Ints
    next_in_list: Ints
    previous_in_list: Ints
    progress_time: Floats
    next_end_tree: Floats
    next_arrival: Ints
    pod_node: Ints
    ring: Ints
    ring_first: Ints
    ring_position: Ints
    ring_size: Ints
    ring_turn: Ints
    wait_head: Ints
    wait_tail: Ints
    usage: Floats
    usage_integral: Floats
    usage_time: Floats
    running: Ints
    busy_seconds: Floats
    busy_time: Floats


@jit
def _look_up_slowdown(indptr: Ints, aggressors: Ints, slowdowns: Floats, victim: int, aggressor: int) -> float:
    low, high = indptr[victim], indptr[victim + 1]
    while low < high:
        middle = (low + high) // 2
        if aggressors[middle] < aggressor:
            low = middle + 1
        else:
            high = middle
    slowdown: float = slowdowns[low] if low < indptr[victim + 1] and aggressors[low] == aggressor else 0.0
    return slowdown


@jit
def _start_or_finish(load: ReplayInput, state: ReplayState, activation: int, step: int, now: float) -> None:
    """Start (`step` is 1) or finish (`step` is -1) an activation on its node in the workload simulation.

    This updates the speed of the node's other activations, and the time at which the next one finishes.
    """
    function, pod = load.function[activation], state.served_by[activation]
    node = state.pod_node[pod]
    if step > 0:
        state.node[activation] = node
        state.start[activation] = now
        state.remaining_work[activation] = load.work[activation]
        state.previous_in_list[activation] = -1
        state.next_in_list[activation] = state.head[node]
        if state.head[node] >= 0:
            state.previous_in_list[state.head[node]] = activation
        state.head[node] = activation
    else:
        state.end[activation] = now
        previous, following = state.previous_in_list[activation], state.next_in_list[activation]
        if previous >= 0:
            state.next_in_list[previous] = following
        else:
            state.head[node] = following
        if following >= 0:
            state.previous_in_list[following] = previous

    # Advance the co-runners at their old speed, then change their speed.
    elapsed, next_end = now - state.progress_time[node], NEVER
    state.progress_time[node] = now
    other = state.head[node]
    while other >= 0:
        if other != activation:
            victim = load.function[other]
            duration_factor = load.duration_factor[victim, load.node_type[node]]
            state.remaining_work[other] -= elapsed / (duration_factor * max(state.slowdown_factor[other], 1.0))
            suffered = _look_up_slowdown(load.indptr, load.aggressor, load.slowdown, victim, function)
            state.slowdown_factor[other] += step * suffered
            if step > 0:
                caused = _look_up_slowdown(load.indptr, load.aggressor, load.slowdown, function, victim)
                state.slowdown_factor[activation] += caused
            remaining = (
                max(state.remaining_work[other], 0.0) * duration_factor * max(state.slowdown_factor[other], 1.0)
            )
            next_end = min(next_end, now + remaining)
        other = state.next_in_list[other]
    if step > 0:
        duration_factor = load.duration_factor[function, load.node_type[node]]
        next_end = min(next_end, now + load.work[activation] * duration_factor * state.slowdown_factor[activation])

    position = len(state.next_end_tree) // 2 + node
    state.next_end_tree[position] = next_end
    while position > 1:
        position //= 2
        state.next_end_tree[position] = min(state.next_end_tree[2 * position], state.next_end_tree[2 * position + 1])

    elapsed = now - state.usage_time[node]
    for resource in range(2):
        usage = state.usage[node, resource]
        state.usage_integral[node, resource] += usage * elapsed
    state.usage_time[node] = now
    state.usage[node, CPU] += step * load.cpu[function]
    state.busy_seconds[pod] += state.running[pod] * (now - state.busy_time[pod])
    state.busy_time[pod] = now
    state.running[pod] += step


@jit
def advance(load: ReplayInput, state: ReplayState, until: float) -> None:
    """Run the simulation up to the time `until`, starting and finishing activations in order of time.

    At equal times, ends come before arrivals.
    """
    tree = state.next_end_tree
    while True:
        activation = state.next_arrival[0]
        arrival = load.arrival[activation] if activation < len(load.arrival) else NEVER
        now = min(tree[1], arrival)
        if now > until or now >= NEVER:
            return
        if tree[1] <= arrival:
            position = 1
            while position < len(tree) // 2:
                position = 2 * position if tree[2 * position] <= now else 2 * position + 1
            node = position - len(tree) // 2
            shortest, other = NEVER, state.head[node]
            while other >= 0:
                duration_factor = load.duration_factor[load.function[other], load.node_type[node]]
                remaining = state.remaining_work[other] * duration_factor * max(state.slowdown_factor[other], 1.0)
                if remaining < shortest:
                    shortest, activation = remaining, other
                other = state.next_in_list[other]
        else:
            state.next_arrival[0] += 1
            function = load.function[activation]
            if state.pod_node[load.pod[activation]] < 0:
                if state.ring_size[function] == 0:
                    if state.wait_tail[function] >= 0:
                        state.next_in_list[state.wait_tail[function]] = activation
                    else:
                        state.wait_head[function] = activation
                    state.wait_tail[function] = activation
                    continue
                turn = state.ring_turn[function] % state.ring_size[function]
                state.served_by[activation] = state.ring[state.ring_first[function] + turn]
                state.ring_turn[function] += 1
        _start_or_finish(load, state, activation, -1 if tree[1] <= arrival else 1, now)


def start_activation(load: ReplayInput, state: ReplayState, activation: int, pod: int, now: float) -> None:
    """Start an activation that was waiting for a pod."""
    state.served_by[activation] = pod
    _start_or_finish(load, state, activation, 1, now)


@jit
def dispatch_round_robin(
    group: Ints,
    time: Ints,
    offsets: Ints,
    pods: Ints,
    started: Ints,
    ended: Ints,
    ring: Ints,
    ring_size: Ints,
    n_started: Ints,
    turn: Ints,
    assigned: Ints,
) -> None:
    """Choose a live pod for each activation by rotating through its group's pods, and write it to `assigned`.

    Group ``g`` has the pods ``pods[offsets[g]:offsets[g + 1]]``, in order of start. `ring` is work space of the same
    layout. `ring_size`, `n_started` and `turn` are counters per group that start at zero.
    """
    for activation in range(len(group)):
        own, now = group[activation], time[activation]
        if own < 0:
            continue
        first = offsets[own]
        while first + n_started[own] < offsets[own + 1] and started[pods[first + n_started[own]]] <= now:
            ring[first + ring_size[own]] = pods[first + n_started[own]]
            ring_size[own] += 1
            n_started[own] += 1
        while ring_size[own] > 0:
            position = first + turn[own] % ring_size[own]
            if ended[ring[position]] > now:
                assigned[activation] = ring[position]
                turn[own] += 1
                break
            ring_size[own] -= 1
            ring[position] = ring[first + ring_size[own]]
