"""Discrete-event replay of activations on nodes, under the slowdown model that the estimator assumes.

An activation of function a on a node of type k progresses at the rate
``1 / (duration_factor[a, k] * (1 + sum_j S[a, f_j]))``, where j ranges over its co-runners and S is the slowdown
matrix. A pod serves any number of activations at once.

An activation goes to its recorded pod. If that pod has no node yet, the function's live pods take turns. If there are
none, the activation waits for the first pod that gets a node. A removed pod still serves its recorded activations.

Call `create_state`, then `advance` up to each time at which a pod is added or removed.
"""

import numpy as np

from benchmarks.placement.replay.events_jit import (
    MEMORY,
    NEVER,
    ReplayInput,
    ReplayState,
    advance,
    dispatch_round_robin,
    start_activation,
)
from featurestore.array_types import Ints

__all__ = [
    "NEVER",
    "ReplayInput",
    "ReplayState",
    "add_pod",
    "advance",
    "assign_round_robin",
    "create_state",
    "remove_pod",
    "update_integrals",
]


def create_state(load: ReplayInput) -> ReplayState:
    """Return the initial state of a workload simulation, in which no pod has been placed on a node."""
    n_activations, n_pods = len(load.arrival), len(load.owner)
    n_nodes, n_functions = len(load.node_type), len(load.duration_factor)
    n_leaves = 1 << max(n_nodes - 1, 0).bit_length()
    pods_per_function = np.bincount(load.owner[load.owner >= 0], minlength=n_functions)
    return ReplayState(
        node=np.full(n_activations, -1),
        served_by=load.pod.copy(),
        start=np.full(n_activations, np.nan),
        end=np.full(n_activations, np.nan),
        remaining_work=np.zeros(n_activations),
        slowdown_factor=np.ones(n_activations),
        head=np.full(n_nodes, -1),
        next_in_list=np.full(n_activations, -1),
        previous_in_list=np.full(n_activations, -1),
        progress_time=np.zeros(n_nodes),
        next_end_tree=np.full(2 * n_leaves, NEVER),
        next_arrival=np.zeros(1, np.int64),
        pod_node=np.full(n_pods, -1),
        ring=np.full(n_pods, -1),
        ring_first=np.concatenate([[0], np.cumsum(pods_per_function)]),
        ring_position=np.full(n_pods, -1),
        ring_size=np.zeros(n_functions, np.int64),
        ring_turn=np.zeros(n_functions, np.int64),
        wait_head=np.full(n_functions, -1),
        wait_tail=np.full(n_functions, -1),
        usage=np.zeros((n_nodes, 2)),
        usage_integral=np.zeros((n_nodes, 2)),
        usage_time=np.zeros(n_nodes),
        running=np.zeros(n_pods, np.int64),
        busy_seconds=np.zeros(n_pods),
        busy_time=np.zeros(n_pods),
    )


def add_pod(load: ReplayInput, state: ReplayState, pod: int, node: int, now: float) -> None:
    """Put a pod on a node and start its function's waiting activations. The replay must have advanced to `now`."""
    function = load.owner[pod]
    position = state.ring_first[function] + state.ring_size[function]
    state.ring[position], state.ring_position[pod] = pod, position
    state.ring_size[function] += 1
    state.pod_node[pod], state.busy_time[pod] = node, now
    _integrate_usage(state, slice(node, node + 1), now)
    state.usage[node, MEMORY] += load.memory[function]

    waiting = state.wait_head[function]
    state.wait_head[function] = state.wait_tail[function] = -1
    while waiting >= 0:
        activation, waiting = waiting, state.next_in_list[waiting]
        start_activation(load, state, activation, pod, now)


def remove_pod(load: ReplayInput, state: ReplayState, pod: int, now: float) -> None:
    """Remove a placed pod from the simulation: it leaves the round-robin dispatch and releases its memory."""
    function, node, position = load.owner[pod], state.pod_node[pod], state.ring_position[pod]
    state.ring_size[function] -= 1
    last = state.ring[state.ring_first[function] + state.ring_size[function]]
    state.ring[position], state.ring_position[last] = last, position
    _integrate_usage(state, slice(node, node + 1), now)
    state.usage[node, MEMORY] -= load.memory[function]


def update_integrals(state: ReplayState, now: float) -> None:
    """Bring the simulation's accumulated CPU and memory usage per node, and busy time per pod, up to `now`."""
    _integrate_usage(state, slice(None), now)
    state.busy_seconds[:] += state.running * (now - state.busy_time)
    state.busy_time[:] = now


def assign_round_robin(group: Ints, time: Ints, pod_group: Ints, started: Ints, ended: Ints) -> Ints:
    """Assign each activation to a live pod with the same group code, rotating through those pods.

    Args:
        group: Group of each activation, or -1 for none.
        time: Start time of each activation, ascending.
        pod_group: Group of each pod, or -1 for none.
        started: Start time of each pod.
        ended: End time of each pod.

    Returns:
        The pod of each activation, or -1 if no pod of its group was alive.
    """
    n_groups = int(max(group.max(initial=-1), pod_group.max(initial=-1))) + 1
    pods = np.lexsort((started, pod_group))
    offsets = np.searchsorted(pod_group[pods], np.arange(n_groups + 1))
    ring_size, n_started, turn = np.zeros((3, n_groups), np.int64)
    assigned: Ints = np.full(len(group), -1)
    dispatch_round_robin(
        group, time, offsets, pods, started, ended, np.empty_like(pods), ring_size, n_started, turn, assigned
    )
    return assigned


def _integrate_usage(state: ReplayState, nodes: slice, now: float) -> None:
    usage, elapsed = state.usage[nodes], (now - state.usage_time[nodes])[:, None]
    state.usage_integral[nodes] += usage * elapsed
    state.usage_time[nodes] = now
