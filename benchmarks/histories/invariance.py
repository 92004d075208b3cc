"""Check the incidents against changes to their input that must not matter.

    python -m benchmarks.histories.invariance [FIRST_SEED:LAST_SEED]

It runs on the recordings of incidents and on generated histories, and exits with 1 if a rule is broken.
"""

import re
import sys
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Final, NamedTuple

import numpy as np

from benchmarks.accuracy.incident_truth import read_events
from benchmarks.accuracy.inputs import RECORDINGS, read_series
from diagnosis.incidents.procedure import find_incidents
from pipeline.collectors.windows.counters import Grid
from pipeline.collectors.windows.provenance import MONITORING_NAMESPACES
from pipeline.collectors.windows.survey import CPU, MEMORY
from testbed.fakes.timeline_reader import read_timelines
from testbed.sketches.cluster import STEP_S
from testbed.sketches.generator import draw_history, play_history
from testbed.sketches.incident_nodes import START, RawSeries

_RECORDED: Final = ("incidents", "kernel-oom", "exits", "stack")
_RECORDED_STEP_S: Final = 15
_IDLE_PODS: Final = 5

Change = Callable[[Sequence[RawSeries]], list[RawSeries]]


class Answer(NamedTuple):
    """The cause of one victim's harm. Workloads have no namespace, so that renaming one changes nothing."""

    node: str
    victim: str
    resource: str
    cause: str
    culprits: frozenset[str]


def rename_namespaces(rename: Callable[[str], str], series: Sequence[RawSeries]) -> list[RawSeries]:
    """Change the namespaces of the applications."""
    renamed = []
    for name, labels, times, values in series:
        namespace = labels.get("namespace", "")
        if namespace and namespace not in MONITORING_NAMESPACES:
            labels = labels | {"namespace": rename(namespace)}
        renamed.append((name, labels, times, values))
    return renamed


def add_idle_pods(series: Sequence[RawSeries]) -> list[RawSeries]:
    """Give each node some pods that use 1m and 1 MiB."""
    models = {}
    for name, labels, times, _ in sorted(series, key=lambda each: len(each[2])):
        if name in (CPU, MEMORY) and labels.get("container") not in (None, "", "POD"):
            models[name, labels["instance"]] = labels, times
    added = []
    for (name, instance), (labels, times) in models.items():
        values = 0.001 * (times - times[0]) if name == CPU else np.full(len(times), 2.0**20)
        for number in range(_IDLE_PODS):
            pod = f"idle{number}-on-{re.sub('[^a-z0-9]', 'x', instance)}"
            added.append((name, labels | {"namespace": "idle", "pod": pod, "id": f"/{pod}/app"}, times, values))
    return [*series, *added]


def remove_metrics(pattern: str, series: Sequence[RawSeries]) -> list[RawSeries]:
    """Leave out the metrics whose names start with a pattern."""
    return [each for each in series if not re.match(pattern, each[0])]


#: These change no cause and no culprit.
IRRELEVANT: Final[dict[str, Change]] = {
    "renamed namespaces": partial(rename_namespaces, lambda namespace: f"team-{namespace[::-1]}"),
    "one namespace": partial(rename_namespaces, lambda namespace: "apps"),
    "idle pods": add_idle_pods,
}
#: These may change a cause, but add no culprit.
REMOVALS: Final[dict[str, Change]] = {
    "no pressure": partial(remove_metrics, "(container|node)_pressure_"),
    "no probes": partial(remove_metrics, "prober_"),
    "no kube-state-metrics": partial(remove_metrics, "kube_"),
    "no node-exporter": partial(remove_metrics, "node_"),
}


def read_answers(series: Sequence[RawSeries], grid: Grid) -> set[Answer]:
    """Examine all steps of all nodes, without the Kubernetes API."""
    answers = set()
    for timeline in read_timelines(series, grid):
        for incident in find_incidents(timeline):
            culprits = frozenset(_shorten(culprit.workload) for culprit in incident.culprits)
            for victim in incident.victims:
                resource = incident.resource or ""
                answers.add(Answer(incident.node, _shorten(victim.workload), resource, incident.cause, culprits))
    return answers


def _shorten(workload: str) -> str:
    """Without their owners, the pods of a generated history are named after their workload and their node."""
    return re.sub("-n[0-9]+$", "", workload.rpartition("/")[2])


def find_violations(
    series: Sequence[RawSeries], grid: Grid, guilty: set[str], report: Callable[[str], None] = lambda line: None
) -> Iterator[str]:
    """Yield each broken rule, given the workloads that are known to be guilty. `report` gets the other changes."""
    original = read_answers(series, grid)
    guilty = {_shorten(name) for name in guilty}
    for answer in sorted(original, key=_describe):
        if answer.culprits - guilty:
            yield f"no API: {_describe(answer)}"
    for name, change in IRRELEVANT.items():
        if difference := read_answers(change(series), grid) ^ original:
            yield f"{name}: {sorted(map(_describe, difference))}"
    for name, change in REMOVALS.items():
        for answer in sorted(read_answers(change(series), grid) - original, key=_describe):
            if answer.culprits - guilty:
                yield f"{name}: {_describe(answer)}"
            else:
                report(f"{name}: {_describe(answer)}")


def _describe(answer: Answer) -> str:
    return " ".join(
        filter(None, [answer.node, answer.victim, answer.resource, answer.cause, *sorted(answer.culprits)])
    )


def check_history(seed: int, report: Callable[[str], None] = lambda line: None) -> list[str]:
    """Apply `find_violations` to a generated history."""
    cluster = play_history(draw_history(seed))
    guilty = {harm.key.aggressor for harm in cluster.harms}
    grid = Grid(START, START + cluster.n_steps * STEP_S, STEP_S)
    return list(find_violations(cluster.export(), grid, guilty, report))


def check_recording(name: str, report: Callable[[str], None]) -> list[str]:
    """Apply `find_violations` to a recording."""
    series = list(read_series(RECORDINGS / name / "recording.jsonl.xz"))
    times = np.concatenate([times for metric, _, times, _ in series if metric == CPU])
    guilty = {event.culprit for event in read_events(RECORDINGS / name / "truth.csv")}
    return list(find_violations(series, Grid.within(times.min(), times.max(), _RECORDED_STEP_S), guilty, report))


def main(seeds: str = "1:30") -> int:
    """Print the violations and the other changes, and return the exit code."""
    first, last = map(int, seeds.split(":"))
    checks = {name: partial(check_recording, name) for name in _RECORDED}
    checks |= {f"history {seed}": partial(check_history, seed) for seed in range(first, last + 1)}
    count = 0
    for name, check in checks.items():
        print(name, flush=True)
        violations = check(lambda line: print(f"  changed: {line}"))
        count += len(violations)
        for violation in violations:
            print(f"  VIOLATION: {violation}")
    print(f"{count} violations")
    return int(count > 0)


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
