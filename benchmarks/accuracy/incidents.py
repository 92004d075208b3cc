"""The scorecard's rows for incidents."""

import math
import re
from collections.abc import Callable, Sequence
from functools import partial
from itertools import groupby
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from benchmarks.accuracy.incident_stories import STORIES, Story, is_told_right, play_story
from benchmarks.accuracy.incident_truth import Event, read_events, score_incidents
from benchmarks.accuracy.inputs import RECORDINGS, drop_kind, read_recording, read_series, scan_samples
from benchmarks.accuracy.messy_week import generate_nodes
from benchmarks.accuracy.one_job import is_job_blamed
from benchmarks.accuracy.scoring import SEEDS, Best, Score, ScorecardRow, Scores, read_accusations
from diagnosis.incidents.procedure import find_incidents
from pipeline.collectors.windows.counters import Grid
from pipeline.node_timeline import PodSeries
from testbed.fakes.timeline_reader import read_timelines
from testbed.sketches.incident_nodes import PRESSURES, START, drop_period, drop_series, export_series, format_samples

RECORDED_SINCE: Final = 1_798_455_075
RECORDED_UNTIL: Final = RECORDED_SINCE + 900
_FIRST_HARM: Final = RECORDED_SINCE + 210
_SCRAPE_S: Final = 15
_STACK_PERIOD: Final = (1_798_798_560, 1_798_801_500)
#: The series that the chart kube-prometheus-stack drops by default, which include all cgroups without a pod.
_DROPPED_BY_CHART: Final = (
    "container_(spec|cpu_(cfs_throttled_seconds|load_average|system|user)|fs_(io_|.*merged|sector)"
    '|memory_(mapped_file|swap)|file_descriptors|tasks_state|threads_max)|container_(?!.*[{,]pod=")'
)

Variant = Callable[[list[str]], list[str]]


def drop_samples(pattern: str, samples: list[str]) -> list[str]:
    """Leave out the lines that start with a pattern."""
    expression = re.compile(pattern)
    return [line for line in samples if not expression.match(line)]


def thin_samples(every: int, first: int, samples: list[str]) -> list[str]:
    """Keep one in `every` samples of each series."""
    by_series = groupby(samples, lambda line: line.rpartition("}")[0])
    return [line for _, lines in by_series for line in list(lines)[first::every]]


VARIANTS: Final[dict[str, Variant]] = {
    "all series": list,
    "every second sample": partial(thin_samples, 2, 0),
    "kube-prometheus-stack": partial(drop_samples, _DROPPED_BY_CHART),
    "no pressure": partial(drop_samples, "(container|node)_pressure"),
    "no kube-state-metrics": partial(drop_samples, "kube_"),
}


def scan_story(story: Story, seed: int) -> dict[str, Any]:
    """Return the JSON of a scan of a story's 12 hours."""
    samples = [line for timeline in play_story(story, seed) for line in format_samples(export_series(timeline))]
    return scan_samples(samples, START, START + 12 * 3600).to_dict()


def count_false_pairs(events: Sequence[Event], scan: dict[str, Any]) -> int:
    """Count the pairs that a scan accuses, although no event has that culprit and victim."""
    true_pairs = {(victim, event.culprit) for event in events for victim in event.victims}
    accused = {(drop_kind(victim), drop_kind(aggressor)) for victim, aggressor in read_accusations(scan)}
    return len(accused - true_pairs)


def _measure_recording(variant: Variant) -> Scores:
    directory = RECORDINGS / "incidents"
    samples = variant(read_recording(directory / "recording.jsonl.xz", RECORDED_SINCE, RECORDED_UNTIL))
    scan = scan_samples(samples, RECORDED_SINCE, RECORDED_UNTIL).to_dict()
    events = read_events(directory / "truth.csv")
    right, wrong_accusations = score_incidents(events, scan["incidents"])
    explained = sum(bool(event.culprit) for event in right)
    return {
        "explained of 7": Score(explained, Best.HIGH),
        "decoys right of 3": Score(len(right) - explained, Best.HIGH),
        "wrong accusations": Score(wrong_accusations, Best.LOW),
        "false pairs": Score(count_false_pairs(events, scan), Best.LOW),
    }


def _measure_stack() -> Scores:
    """Scan the recording of a real kube-prometheus-stack. Its bursts of CPU run into each other, so pairs count."""
    directory = RECORDINGS / "stack"
    scan = scan_samples(read_recording(directory / "recording.jsonl.xz", *_STACK_PERIOD), *_STACK_PERIOD).to_dict()
    events = read_events(directory / "truth.csv")
    _, wrong_accusations = score_incidents(events, scan["incidents"])
    true_pairs = {(victim, event.culprit) for event in events for victim in event.victims}
    accused = {(drop_kind(victim), drop_kind(aggressor)) for victim, aggressor in read_accusations(scan)}
    return {
        "pairs found of 6": Score(len(true_pairs & accused), Best.HIGH),
        "wrong accusations": Score(wrong_accusations, Best.LOW),
        "false pairs": Score(count_false_pairs(events, scan), Best.LOW),
    }


def _measure_cut_recording() -> Scores:
    """End the recording at every scrape after the first harm, and apply the procedure to all that is left."""
    directory = RECORDINGS / "incidents"
    series = list(read_series(directory / "recording.jsonl.xz"))
    events = read_events(directory / "truth.csv")
    wrong_accusations = 0
    explained = 0
    for until in range(_FIRST_HARM, RECORDED_UNTIL + 1, _SCRAPE_S):
        timelines = read_timelines(drop_period(series, until, math.inf), Grid(RECORDED_SINCE, until, _SCRAPE_S))
        incidents = [replace(each, end=each.last_seen) for timeline in timelines for each in find_incidents(timeline)]
        right, wrong = score_incidents(events, msgspec.to_builtins(incidents))
        wrong_accusations += wrong
        explained += sum(bool(event.culprit) for event in right)
    return {
        "wrong accusations": Score(wrong_accusations, Best.LOW),
        "explained, summed over the ends": Score(explained, Best.HIGH),
    }


def _measure_stories(seed: int) -> Scores:
    right = sum(is_told_right(story, scan_story(story, seed)) for story in STORIES.values())
    return {"right of 6": Score(right, Best.HIGH)}


def _measure_one_job() -> Scores:
    right = sum(is_job_blamed(replicas, runs) for replicas in (3, 8) for runs in (1, 2, 3))
    return {"right of 6": Score(right, Best.HIGH)}


def _measure_messy_week(seed: int) -> Scores:
    """Apply the procedure to every step of every node. A scan examines only a part of them, at far greater cost."""
    variants = {"accusations": (), "without pressure": PRESSURES, "without throttling": (PodSeries.THROTTLED,)}
    counts = dict.fromkeys(variants, 0)
    for timeline in generate_nodes(seed):
        for name, missing in variants.items():
            variant = drop_series(timeline, missing)
            counts[name] += sum(bool(incident.culprits) for incident in find_incidents(variant))
    return {name: Score(count, Best.LOW, 1) for name, count in counts.items()}


ROWS: Final = (
    *(
        ScorecardRow(f"incidents, recorded: {name}", partial(_measure_recording, each))
        for name, each in VARIANTS.items()
    ),
    ScorecardRow("incidents, recorded: cut at every scrape", _measure_cut_recording),
    ScorecardRow("incidents, recorded: a real stack", _measure_stack),
    ScorecardRow("incidents: six stories", _measure_stories, SEEDS[:1]),
    ScorecardRow("incidents: one Job", _measure_one_job),
    ScorecardRow("incidents: harmless week", _measure_messy_week, SEEDS[:1]),
)
