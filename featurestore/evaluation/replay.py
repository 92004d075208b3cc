"""Runs of functions on nodes, replayed event by event, compiled.

A run of function a needs *work* seconds alone where the hardware's factor is 1. On node k beside the runs j it
advances at 1 / (speed[a, type_k] * (1 + sum_j S[a, f_j])): the model that the slowdowns are learned by, S the longer
time beside one always-running neighbour. Runs do not queue: a pod serves all that come; company is what slows them.

A run goes to its own pod; where that has no node yet, to the function's living pods in turn; where there is none, it
waits for the first that gets a node. A pod that left takes no new runs of others; its own and those begun go on.

Ends are found in a tree of minima over the nodes; an event costs O(log nodes + runs on the node * log aggressors).

Which pod served which run, where records name the node or the pod's name alone: the living ones take turns.
"""

from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from featurestore.numeric.jit import jit

Floats = NDArray[np.float64]
Ints = NDArray[np.int64]

#: A time that never comes.
NEVER = 1e300
CPU, MEMORY = 0, 1


class ReplayInput(NamedTuple):
    """What is replayed: n runs by *arrival*, P pods, K nodes, F functions, T node types; times in seconds.

    *function*, *pod*, *arrival*, *work* (n,); *owner* (P,) the pods' functions, -1: of none, never a run's pod;
    *node_type* (K,); *speed* (F, T); *aggressor* and *slowdown* are the rows of S, those of victim a at
    first[a]..first[a + 1], aggressors ascending, slowdowns 0 or more; *cpu* (F,) cores that one run uses, *memory*
    (F,) bytes that a pod uses.
    """

    function: Ints
    pod: Ints
    arrival: Floats
    work: Floats
    owner: Ints
    node_type: Ints
    speed: Floats
    indptr: Ints
    aggressor: Ints
    slowdown: Floats
    cpu: Floats
    memory: Floats


class ReplayState(NamedTuple):
    """Where the replay stands; every array is changed in place.

    Results: *node*, *served* (the pod), *start*, *end* (n,), *node* -1 and times NaN for what did not happen.
    *use*, *use_seconds*, *use_squares* (K, 2): what a node uses of CPU and memory now, and its integrals; *busy*
    (P,): seconds of running, summed over the pod's runs. The integrals reach to *noted* and *pod_noted*.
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
    ring_place: Ints
    ring_size: Ints
    ring_turn: Ints
    wait_head: Ints
    wait_tail: Ints
    usage: Floats
    usage_integral: Floats
    usage_square_integral: Floats
    usage_time: Floats
    running: Ints
    busy_seconds: Floats
    busy_time: Floats


def create_state(load: ReplayInput) -> ReplayState:
    """Return the state before anything happened."""
    n, pods, nodes, functions = len(load.arrival), len(load.owner), len(load.node_type), len(load.speed)
    leaves = 1
    while leaves < max(nodes, 1):
        leaves *= 2
    own = np.bincount(load.owner[load.owner >= 0], minlength=functions)
    none: Ints = np.full(n, -1, np.int64)
    return ReplayState(
        node=none.copy(),
        served_by=load.pod.copy(),
        start=np.full(n, np.nan),
        end=np.full(n, np.nan),
        remaining_work=np.zeros(n),
        slowdown_factor=np.ones(n),
        head=np.full(nodes, -1, np.int64),
        next_in_list=none.copy(),
        previous_in_list=none.copy(),
        progress_time=np.zeros(nodes),
        next_end_tree=np.full(2 * leaves, NEVER),
        next_arrival=np.zeros(1, np.int64),
        pod_node=np.full(pods, -1, np.int64),
        ring=np.full(pods, -1, np.int64),
        ring_first=np.concatenate([[0], np.cumsum(own)]).astype(np.int64),
        ring_place=np.full(pods, -1, np.int64),
        ring_size=np.zeros(functions, np.int64),
        ring_turn=np.zeros(functions, np.int64),
        wait_head=np.full(functions, -1, np.int64),
        wait_tail=np.full(functions, -1, np.int64),
        usage=np.zeros((nodes, 2)),
        usage_integral=np.zeros((nodes, 2)),
        usage_square_integral=np.zeros((nodes, 2)),
        usage_time=np.zeros(nodes),
        running=np.zeros(pods, np.int64),
        busy_seconds=np.zeros(pods),
        busy_time=np.zeros(pods),
    )


@jit
def _slowdown(load: ReplayInput, victim: int, aggressor: int) -> float:
    low, high = load.indptr[victim], load.indptr[victim + 1]
    while low < high:
        middle = (low + high) // 2
        if load.aggressor[middle] < aggressor:
            low = middle + 1
        else:
            high = middle
    if low < load.indptr[victim + 1] and load.aggressor[low] == aggressor:
        return float(load.slowdown[low])
    return 0.0


@jit
def _pace(load: ReplayInput, state: ReplayState, run: int) -> float:
    """Return the seconds that a second of a run's work takes now."""
    speed = load.speed[load.function[run], load.node_type[state.node[run]]]
    return float(speed * max(state.slowdown_factor[run], 1.0))


@jit
def _set_due(state: ReplayState, node: int, at: float) -> None:
    place = len(state.next_end_tree) // 2 + node
    state.next_end_tree[place] = at
    place //= 2
    while place >= 1:
        state.next_end_tree[place] = min(state.next_end_tree[2 * place], state.next_end_tree[2 * place + 1])
        place //= 2


@jit
def _note_node(state: ReplayState, node: int, at: float) -> None:
    gone = at - state.usage_time[node]
    for r in range(2):
        state.usage_integral[node, r] += state.usage[node, r] * gone
        state.usage_square_integral[node, r] += state.usage[node, r] * state.usage[node, r] * gone
    state.usage_time[node] = at


@jit
def _note_pod(state: ReplayState, pod: int, at: float) -> None:
    state.busy_seconds[pod] += state.running[pod] * (at - state.busy_time[pod])
    state.busy_time[pod] = at


@jit
def _settle(load: ReplayInput, state: ReplayState, node: int, at: float) -> None:
    """Let the runs on *node* advance to *at*."""
    gone = at - state.progress_time[node]
    if gone > 0:
        i = state.head[node]
        while i >= 0:
            state.remaining_work[i] -= gone / _pace(load, state, i)
            i = state.next_in_list[i]
    state.progress_time[node] = at


@jit
def _foresee(load: ReplayInput, state: ReplayState, node: int) -> None:
    first = NEVER
    i = state.head[node]
    while i >= 0:
        first = min(first, state.progress_time[node] + max(state.remaining_work[i], 0.0) * _pace(load, state, i))
        i = state.next_in_list[i]
    _set_due(state, node, first)


@jit
def _start(load: ReplayInput, state: ReplayState, run: int, pod: int, at: float) -> None:
    node, f = state.pod_node[pod], load.function[run]
    _settle(load, state, node, at)
    slow = 1.0
    i = state.head[node]
    while i >= 0:
        slow += _slowdown(load, f, load.function[i])
        state.slowdown_factor[i] += _slowdown(load, load.function[i], f)
        i = state.next_in_list[i]
    state.node[run], state.start[run] = node, at
    state.remaining_work[run], state.slowdown_factor[run] = load.work[run], slow
    state.previous_in_list[run], state.next_in_list[run] = -1, state.head[node]
    if state.head[node] >= 0:
        state.previous_in_list[state.head[node]] = run
    state.head[node] = run
    state.served_by[run] = pod
    _note_node(state, node, at)
    state.usage[node, 0] += load.cpu[f]
    _note_pod(state, pod, at)
    state.running[pod] += 1
    _foresee(load, state, node)


@jit
def _finish(load: ReplayInput, state: ReplayState, run: int, node: int, at: float) -> None:
    f, pod = load.function[run], state.served_by[run]
    state.end[run] = at
    ahead, behind = state.previous_in_list[run], state.next_in_list[run]
    if ahead >= 0:
        state.next_in_list[ahead] = behind
    else:
        state.head[node] = behind
    if behind >= 0:
        state.previous_in_list[behind] = ahead
    i = state.head[node]
    while i >= 0:
        state.slowdown_factor[i] -= _slowdown(load, load.function[i], f)
        i = state.next_in_list[i]
    _note_node(state, node, at)
    state.usage[node, 0] -= load.cpu[f]
    _note_pod(state, pod, at)
    state.running[pod] -= 1


@jit
def _end(load: ReplayInput, state: ReplayState) -> None:
    """Finish what is due first: the run that has least left, and those that end with it."""
    at, place = state.next_end_tree[1], 1
    while place < len(state.next_end_tree) // 2:
        place = 2 * place if state.next_end_tree[2 * place] <= at else 2 * place + 1
    node = place - len(state.next_end_tree) // 2
    _settle(load, state, node, at)
    least, nearest = NEVER, -1
    i = state.head[node]
    while i >= 0:
        if state.remaining_work[i] * _pace(load, state, i) < least:
            least, nearest = state.remaining_work[i] * _pace(load, state, i), i
        i = state.next_in_list[i]
    dust = max(least, 0.0) + 1e-9 + 1e-14 * at
    i = state.head[node]
    while i >= 0:
        following = state.next_in_list[i]
        if i == nearest or state.remaining_work[i] * _pace(load, state, i) <= dust:
            state.remaining_work[i] = 0.0
            _finish(load, state, i, node, at)
        i = following
    _foresee(load, state, node)


@jit
def _arrive(load: ReplayInput, state: ReplayState, run: int, at: float) -> None:
    pod, f = load.pod[run], load.function[run]
    if state.pod_node[pod] < 0:
        size = state.ring_size[f]
        if size == 0:
            if state.wait_tail[f] >= 0:
                state.next_in_list[state.wait_tail[f]] = run
            else:
                state.wait_head[f] = run
            state.wait_tail[f] = run
            return
        pod = state.ring[state.ring_first[f] + state.ring_turn[f] % size]
        state.ring_turn[f] += 1
    _start(load, state, run, pod, at)


@jit
def advance(load: ReplayInput, state: ReplayState, until: float) -> None:
    """Let everything happen that happens up to *until*; ends come before arrivals of the same moment."""
    while True:
        run = state.next_arrival[0]
        arrival = load.arrival[run] if run < len(load.arrival) else NEVER
        if min(state.next_end_tree[1], arrival) > until or min(state.next_end_tree[1], arrival) >= NEVER:
            return
        if state.next_end_tree[1] <= arrival:
            _end(load, state)
        else:
            state.next_arrival[0] += 1
            _arrive(load, state, run, arrival)


@jit
def add_pod(load: ReplayInput, state: ReplayState, pod: int, node: int, at: float) -> None:
    """Give *pod*, which has none, a *node* at *at*, up to which the replay has advanced; waiting runs start there."""
    f = load.owner[pod]
    state.pod_node[pod] = node
    spot = state.ring_first[f] + state.ring_size[f]
    state.ring[spot], state.ring_place[pod] = pod, spot
    state.ring_size[f] += 1
    state.busy_time[pod] = at
    _note_node(state, node, at)
    state.usage[node, 1] += load.memory[f]
    run = state.wait_head[f]
    state.wait_head[f] = state.wait_tail[f] = -1
    while run >= 0:
        following = state.next_in_list[run]
        _start(load, state, run, pod, at)
        run = following


@jit
def remove_pod(load: ReplayInput, state: ReplayState, pod: int, at: float) -> None:
    """Take a placed *pod* out of service at *at*."""
    f, spot = load.owner[pod], state.ring_place[pod]
    state.ring_size[f] -= 1
    last = state.ring[state.ring_first[f] + state.ring_size[f]]
    state.ring[spot], state.ring_place[last] = last, spot
    _note_node(state, state.pod_node[pod], at)
    state.usage[state.pod_node[pod], 1] -= load.memory[f]


@jit
def update_integrals(state: ReplayState, at: float) -> None:
    """Bring all integrals up to *at*."""
    for node in range(len(state.usage_time)):
        _note_node(state, node, at)
    for pod in range(len(state.busy_time)):
        _note_pod(state, pod, at)


@jit
def _turns(
    group: Ints, at: Ints, offsets: Ints, pods: Ints, started: Ints, ended: Ints, ring: Ints, chosen: Ints
) -> None:
    groups = len(offsets) - 1
    size, born, turn = np.zeros(groups, np.int64), offsets[:-1].copy(), np.zeros(groups, np.int64)
    for i in range(len(group)):
        g = group[i]
        if g < 0:
            continue
        first = offsets[g]
        while born[g] < offsets[g + 1] and started[pods[born[g]]] <= at[i]:
            ring[first + size[g]] = pods[born[g]]
            size[g] += 1
            born[g] += 1
        while size[g] > 0:
            spot = first + turn[g] % size[g]
            if ended[ring[spot]] > at[i]:
                chosen[i] = ring[spot]
                turn[g] += 1
                break
            size[g] -= 1
            ring[spot] = ring[first + size[g]]


def assign_round_robin(group: Ints, at: Ints, pod_group: Ints, started: Ints, ended: Ints) -> Ints:
    """Return for each run (n,), by time *at*, a pod of its *group* that lives then, in turn; -1 where none does.

    *pod_group*, *started* and *ended* (P,) are the pods'; groups are numbered from 0, -1: none. Times in one unit.
    O(n + P log P).
    """
    groups = int(max(group.max(initial=-1), pod_group.max(initial=-1))) + 1
    order = np.lexsort((started, pod_group)).astype(np.int64)
    offsets = np.searchsorted(pod_group[order], np.arange(groups + 1)).astype(np.int64)
    chosen: Ints = np.full(len(group), -1, np.int64)
    ring: Ints = np.full(len(order), -1, np.int64)
    if groups:
        _turns(group, at, offsets, order, started, ended, ring, chosen)
    return chosen
