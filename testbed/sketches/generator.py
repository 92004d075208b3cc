"""Draw histories of ten hours that combine two or three stories.

A *story* is a mechanism of harm with an ending. Its *load* occurs at most once an hour, in a slot of 20 minutes.
Stories about the same kind of resource never share a slot, so the data always shows the culprit. Others may overlap.
"""

import math
import random
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from enum import StrEnum, auto
from typing import Any, Final, NamedTuple

import numpy as np

from pipeline.monitoring.counted_resources import CONNTRACK
from pipeline.node_timeline import PodKey
from pipeline.node_timeline import PodSeries as P
from pipeline.objects.cluster_state import ClusterState
from testbed.fakes import plan_clusters
from testbed.sketches.cluster import CART, CROWD, FRONT, HOG, HOUR, MINUTE, WEB, Key, SketchedCluster, to_time
from testbed.sketches.incident_nodes import GIB, draw_bursts

HOURS: Final = 10
SERVICES: Final = (WEB, CART)
_SECOND_HOG: Final = "ml/deployment/trainer"
_BYSTANDER: Final = "tools/deployment/indexer"
_LIMITED: Final = "tools/deployment/worker"
TENANT: Final = "other/deployment/tenant"
_SLOT: Final = 20 * MINUTE
_RELAPSE: Final = 9 * HOUR
_MEMORY_LIMIT: Final = 12 * GIB
#: The slowdown before a partial fix.
_SEVERE: Final = 3.0

#: The series of each kind of load, about half of what fills a node, and nearly all of it.
_LOADS: Final[dict[str, tuple[PodKey, float, float]]] = {
    "compute": (P.CPU, 3.5, 7.3),
    "memory": (P.RSS, 10 * GIB, 25 * GIB),
    "conntrack": (CONNTRACK.of_pods, 5e4, 98e3),
}


class Mechanism(StrEnum):
    """How a story harms. An outage is a conntrack table that stays full until the end."""

    SLOWDOWN = auto()
    CROWDING = auto()
    KILLS = auto()
    EVICTIONS = auto()
    LOST_CACHE = auto()
    CONNTRACK = auto()
    OUTAGE = auto()

    @property
    def kind(self) -> str:
        """The kind of resource in the key of its findings."""
        if self in (Mechanism.SLOWDOWN, Mechanism.CROWDING):
            return "compute"
        return "conntrack" if self in (Mechanism.CONNTRACK, Mechanism.OUTAGE) else "memory"


class Ending(StrEnum):
    """What follows a story's turning point."""

    CONTINUES = auto()
    #: Luck: nothing was changed, but the load stops, halves, or runs on a node without services.
    STOPS = auto()
    SMALLER = auto()
    ELSEWHERE = auto()
    #: A change works, and the load returns.
    FIXED = auto()
    #: The same, until the change is rolled back for the last hour.
    RELAPSE = auto()
    #: The load does not return after the change.
    UNTESTED = auto()
    #: The victim's request is raised too little.
    INEFFECTIVE = auto()


_WITHOUT_CHANGE: Final = (Ending.CONTINUES, Ending.STOPS, Ending.SMALLER, Ending.ELSEWHERE)


class _Setting(NamedTuple):
    field: str
    before: Any
    after: Any


_REQUESTS: Final = {
    "compute": _Setting("cpu_request", 0.1, 1),
    "memory": _Setting("memory_request", GIB / 2, 4 * GIB),
}
_LIMITS: Final = {
    "compute": _Setting("has_cpu_limit", False, True),
    "memory": _Setting("memory_limit", math.inf, _MEMORY_LIMIT),
}


class Story(NamedTuple):
    """One story.

    Attributes:
        victim: The service that a lack of memory harms, and whose request may change. Other shortages harm both.
        by_limit: Whether a change limits the aggressor, instead of raising the victim's request.
        turn: The step of the turning point.
        residual: If it is not 0, the victim's slowdown is `_SEVERE`, and its new request only lowers it to this.
        by_threads: Whether the aggressor gets fewer threads instead of the limit. Only the API shows that.
        has_errors: Whether a slowdown also makes requests fail.
    """

    mechanism: Mechanism
    ending: Ending = Ending.CONTINUES
    by_limit: bool = False
    victim: str = WEB
    aggressor: str = HOG
    node: str = "n1"
    turn: int = 5 * HOUR
    residual: float = 0.0
    by_threads: bool = False
    has_errors: bool = False

    def __str__(self) -> str:
        users = "eight pods" if self.mechanism is Mechanism.CROWDING else self.aggressor
        text = f"{self.mechanism} by {users} on {self.node}, {self.ending} at {self.turn / HOUR:.1f} h"
        text += ", with errors" * self.has_errors
        if self.ending in _WITHOUT_CHANGE:
            return text
        if self.by_threads:
            return f"{text} (threads)"
        if self.residual:
            text += f", leaving {self.residual:+.0%}"
        return f"{text} (limit)" if self.by_limit else f"{text} (request of {self.victim})"

    @property
    def victims(self) -> Sequence[str]:
        """The services that it harms."""
        return (self.victim,) if self.mechanism.kind == "memory" else SERVICES

    def is_remedied(self, step: int) -> bool:
        """Return whether a change that works is in force."""
        if self.ending is Ending.RELAPSE:
            return self.turn <= step < _RELAPSE
        return self.ending in (Ending.FIXED, Ending.UNTESTED) and self.turn <= step


@dataclass(frozen=True, slots=True)
class History:
    """Stories, and the steps that Prometheus lacks, either for good or only during the first collection.

    Attributes:
        has_caller: Whether a service of the same namespace calls web, and inherits its delay.
        has_tenant: Whether a foreign service claims to wait for web whenever a culprit is at work.
        has_more_harm: Whether a culprit slows both services down for five more minutes near the end.
    """

    stories: Sequence[Story]
    seed: int = 0
    gap: range = range(0)
    is_refilled: bool = False
    has_caller: bool = False
    has_tenant: bool = False
    has_more_harm: bool = False

    def __str__(self) -> str:
        parts = [str(story) for story in self.stories]
        parts += ["a caller"] * self.has_caller
        if self.gap:
            name = "refilled gap" if self.is_refilled else "gap"
            parts.append(f"{name} from {self.gap.start / HOUR:.1f} to {self.gap.stop / HOUR:.1f} h")
        return f"seed {self.seed}: {'; '.join(parts)}"

    @property
    def repeatable(self) -> Story | None:
        """A slowdown that can be given more harm. A restrained culprit cannot fill its node.

        A lost cache triples the latency, which is just the threshold of an alert. A burst shortly before it raises
        the latency with which its incident compares, so such a node is left out.
        """
        nodes = {story.node for story in self.stories if story.mechanism is Mechanism.LOST_CACHE}
        slowdowns = [story for story in self.stories if story.mechanism is Mechanism.SLOWDOWN]
        return next((story for story in slowdowns if not story.by_limit and story.node not in nodes), None)

    @property
    def fixed(self) -> set[Key]:
        """The findings whose fix has been tested and still holds."""
        return {
            Key(victim, story.aggressor, story.mechanism.kind)
            for story in self.stories
            for victim in story.victims
            if story.ending is Ending.FIXED and (story.by_limit or victim == story.victim)
        }


def draw_history(seed: int) -> History:
    """Draw the stories and the gap of one history."""
    rng = random.Random(seed)
    candidates = [each for each in Mechanism if each.kind != "conntrack"]
    candidates += [Mechanism.SLOWDOWN, Mechanism.KILLS, rng.choice([Mechanism.CONNTRACK, Mechanism.OUTAGE])]
    mechanisms = rng.sample(candidates, rng.choice([2, 3]))
    kinds = [each.kind for each in mechanisms if each is not Mechanism.CROWDING]
    stories = [_draw_story(rng, each, has_rival=kinds.count(each.kind) > 1) for each in mechanisms]
    stories = [_draw_residual(random.Random(f"residual {seed}"), story) for story in stories]
    extras = random.Random(f"extras {seed}")
    history = History([_draw_extras(extras, story) for story in stories], seed, has_caller=extras.random() < 0.5)
    if rng.random() < 0.6:
        return history
    is_refilled = rng.random() < 0.5
    start = HOUR * (3 if is_refilled else rng.choice([3, 7]))
    return replace(history, gap=range(start, start + rng.randint(1, 3) * _SLOT), is_refilled=is_refilled)


def _draw_story(rng: random.Random, mechanism: Mechanism, *, has_rival: bool) -> Story:
    endings: Sequence[Ending] = [*Ending, *[Ending.FIXED] * 4, Ending.RELAPSE]
    if mechanism in (Mechanism.CROWDING, Mechanism.OUTAGE):
        endings = [Ending.CONTINUES]
    elif has_rival or mechanism is Mechanism.CONNTRACK:  # A change would also end the rival's story.
        endings = _WITHOUT_CHANGE
    ending = rng.choice(endings)
    by_limit = mechanism is Mechanism.LOST_CACHE or rng.random() < 0.4  # No request protects a cache.
    return Story(
        mechanism,
        ending,
        by_limit=by_limit and ending is not Ending.INEFFECTIVE,
        victim=WEB if rng.random() < 0.8 else CART,
        aggressor=HOG if rng.random() < 0.75 else _SECOND_HOG,
        node="n1" if rng.random() < 0.8 else "n2",
        turn=5 * HOUR + rng.randrange(3) * _SLOT,
    )


def _draw_residual(rng: random.Random, story: Story) -> Story:
    """Make most fixes of a slowdown by a request partial. They leave 10 to 27 % of it, in every later hour."""
    is_request = story.ending in (Ending.FIXED, Ending.RELAPSE) and not story.by_limit
    if story.mechanism is not Mechanism.SLOWDOWN or not is_request:
        return story
    return story._replace(residual=rng.choice([0.0, 0.3, 0.6, 0.8]))


def _draw_extras(rng: random.Random, story: Story) -> Story:
    if story.mechanism is not Mechanism.SLOWDOWN or story.residual:
        return story
    is_restraint = story.by_limit and story.ending not in _WITHOUT_CHANGE
    return story._replace(by_threads=is_restraint and rng.random() < 0.6, has_errors=rng.random() < 0.3)


def build_state(history: History, step: int, accepted: Mapping[str, str] = {}) -> ClusterState:
    """Return the objects of the services and the culprits at a step, given the annotation of some victims."""
    groups = []
    nodes = {story.aggressor: [story.node] for story in history.stories} | {FRONT: ["n4"]}
    for workload in (*SERVICES, *nodes, *CROWD, HOG):
        own = [each for each in history.stories if each.by_threads and each.aggressor == workload]
        changed = [story.turn for story in own if story.turn < step]
        changed += [_RELAPSE for story in own if story.ending is Ending.RELAPSE and step > _RELAPSE]
        threads = "2" if len(changed) == 1 else "8"
        container = plan_clusters.container(request=None, env=[{"name": "GOMAXPROCS", "value": threads}])
        controller, *pods = plan_clusters.workload(workload, nodes.get(workload, ["n1", "n2"]), container)
        for pod in pods:
            pod["metadata"]["creationTimestamp"] = to_time(max(changed, default=0)).isoformat()
        annotations = {"colocation.internal/accepted": accepted.get(workload, "")}
        groups.append((workload, plan_clusters.edited([controller, *pods], {"annotations": annotations})))
    cluster = plan_clusters.build_cluster(dict.fromkeys(("n1", "n2", "n4"), "8"), *dict(groups).values())
    return replace(cluster.state, uid="uid")


def play_history(history: History) -> SketchedCluster:
    """Plant a history next to a large bystander, which has harmless bursts of CPU, and a pod with a memory limit."""
    cluster = SketchedCluster(HOURS, SERVICES, history.seed)
    for node in ("n1", "n2"):
        bystander = cluster.place(_BYSTANDER, node)
        bystander.record = bystander.record._replace(cpu_request=1, memory_request=6 * GIB)
        bystander[P.RSS][:] = 5 * GIB
        bystander[P.CPU] += 0.5 * draw_bursts(cluster.rng, cluster.n_steps)
        limited = cluster.place(_LIMITED, node)
        limited.record = limited.record._replace(memory_limit=GIB)
    rng = random.Random(history.seed)
    for story in history.stories:
        for workload in CROWD if story.mechanism is Mechanism.CROWDING else [story.aggressor]:
            cluster.place(workload, story.node)
        if story.ending is Ending.ELSEWHERE:
            cluster.place(_BYSTANDER, "n3")
            cluster.place(story.aggressor, "n3").remove(slice(5 * HOUR - _SLOT))
        _plant_change(cluster, story)
    is_busy = np.zeros(cluster.n_steps, bool)
    for kind in ("conntrack", "memory", "compute"):
        stories = [story for story in history.stories if story.mechanism.kind == kind]
        for hour in range(1, HOURS):
            for story, slot in zip(stories, cluster.rng.permutation(3).tolist(), strict=False):
                start = hour * HOUR + slot * _SLOT + 8 * MINUTE
                steps = slice(start, start + int(cluster.rng.integers(6, 10)) * MINUTE)
                is_due = hour in (1, 6, 9) or kind == "compute" or cluster.rng.random() < 0.3
                if start in history.gap:
                    is_due = history.is_refilled
                if is_due:
                    _plant_load(cluster, history, story, steps)
                if is_due and kind == "memory":
                    _plant_decoy(cluster, rng, story.node, steps)
                is_busy[steps] |= is_due and kind == "compute"
    if history.has_more_harm and (repeated := history.repeatable):
        cluster.take_cpu([repeated.aggressor], SERVICES, slice(581 * MINUTE, 586 * MINUTE), repeated.node)
    if history.has_caller:
        cluster.add_caller(FRONT, WEB, "n4", cluster.added_s[WEB])
    if history.has_tenant:
        cluster.add_caller(TENANT, WEB, "n5", 0.8 * is_busy)
    return cluster


def _plant_decoy(cluster: SketchedCluster, rng: random.Random, node: str, load: slice) -> None:
    """Roll the bystander out shortly before a load of memory, or kill the limited pod 90 or 120 s after it."""
    if rng.random() < 0.5:
        cluster.replace_pod(_BYSTANDER, load.start - rng.randint(3, 8 * MINUTE), node)
    else:
        cluster.kill_at_limit(_LIMITED, load.stop + rng.randint(3, 4), node)


def _plant_change(cluster: SketchedCluster, story: Story) -> None:
    if story.ending in _WITHOUT_CHANGE:
        return
    workload = story.aggressor if story.by_limit else story.victim
    if story.by_threads:
        for step in [story.turn] + [_RELAPSE] * (story.ending is Ending.RELAPSE):
            cluster.roll_out(workload, step)
        return
    setting = (_LIMITS if story.by_limit else _REQUESTS)[story.mechanism.kind]
    value = 1.2 * setting.before if story.ending is Ending.INEFFECTIVE else setting.after
    cluster.roll_out(workload, story.turn, **{setting.field: value})
    if story.ending is Ending.RELAPSE:
        cluster.roll_out(workload, _RELAPSE, **{setting.field: setting.before})


def _plant_load(cluster: SketchedCluster, history: History, story: Story, steps: slice) -> None:
    ending = story.ending if steps.start >= story.turn else Ending.CONTINUES
    kind = story.mechanism.kind
    is_remedied = story.is_remedied(steps.start)
    if ending in (Ending.STOPS, Ending.UNTESTED):
        return
    if ending is Ending.SMALLER:
        series, half, _ = _LOADS[kind]
        cluster.place(story.aggressor, story.node)[series][steps] = half
    elif ending is Ending.ELSEWHERE:
        series, _, whole = _LOADS[kind]
        cluster.place(story.aggressor, "n3")[series][steps] = whole
    elif is_remedied and kind == "memory":  # Now the kernel kills the aggressor, at its limit or on the full node.
        peak = _MEMORY_LIMIT if story.by_limit else None
        cluster.kill(story.aggressor, story.aggressor, steps.stop, story.node, peak)
    elif is_remedied and story.by_limit:
        pod = cluster.place(story.aggressor, story.node)
        pod[P.CPU][steps] = 2
        pod[P.THROTTLED][steps] = not story.by_threads
    else:
        _plant_harm(cluster, history, story, steps)


def _plant_harm(cluster: SketchedCluster, history: History, story: Story, steps: slice) -> None:
    match story.mechanism:
        case Mechanism.SLOWDOWN if story.residual:
            slowdown = story.residual if story.is_remedied(steps.start) else _SEVERE
            cluster.take_cpu([story.aggressor], SERVICES, steps, story.node, {story.victim: slowdown})
        case Mechanism.SLOWDOWN | Mechanism.CROWDING:
            slowdowns = [each for each in history.stories if each.mechanism is Mechanism.SLOWDOWN]
            protected = {each.victim for each in slowdowns if each.is_remedied(steps.start) and not each.by_limit}
            users = CROWD if story.mechanism is Mechanism.CROWDING else [story.aggressor]
            victims = [each for each in SERVICES if each not in protected]
            for victim in victims if story.has_errors else ():
                cluster.fail(Key(victim, story.aggressor, "compute"), steps, 0.2, story.node)
            cluster.take_cpu(users, victims, steps, story.node)
        case Mechanism.KILLS:
            cluster.kill(story.aggressor, story.victim, steps.stop, story.node)
        case Mechanism.EVICTIONS:
            cluster.evict(story.aggressor, story.victim, steps.stop, story.node)
        case Mechanism.LOST_CACHE:
            cluster.take_cache(story.aggressor, story.victims, steps, story.node)
        case Mechanism.CONNTRACK:
            cluster.fill_conntrack(story.aggressor, story.victims, steps, story.node)
        case Mechanism.OUTAGE if steps.start < 2 * HOUR:
            cluster.fill_conntrack(story.aggressor, story.victims, slice(steps.start, None), story.node)
