"""Why pods ended on real nodes. ``truth.csv`` of each recording says what was done to them."""

import json
import lzma
import math
from collections.abc import Sequence
from datetime import datetime
from functools import cache
from pathlib import Path
from typing import Any

import msgspec
import pytest

from benchmarks.accuracy.incident_truth import read_events, score_incidents
from benchmarks.accuracy.inputs import RECORDINGS, drop_kind, read_series
from diagnosis.incidents.history.occurrences import join_crash_loops
from diagnosis.incidents.procedure import find_incidents
from featurestore.records.incidents import Incident
from featurestore.store.engine.database import Store
from featurestore.store.writes.ingest import ingest
from jobs.history.window_collection import read_known_cluster
from jobs.watches.watch_batches import PodBatcher
from pipeline.collectors.windows.counters import Grid, to_datetime
from pipeline.collectors.windows.pod_history import KnownCluster
from pipeline.collectors.workloads import ClusterObjects
from pipeline.function_names import FUNCTION_LABELS
from testbed.fakes.timeline_reader import list_pods, read_timelines
from testbed.sketches.incident_nodes import RawSeries, drop_period

pytestmark = pytest.mark.slow
MIB = 2**20
SCRAPE_S = 15
SINCE = 1_798_566_855
FIRST_HARM = 1_798_567_095
FIRST_EVICTION = 1_798_567_173
UNTIL = 1_798_567_515


@cache
def load_series(recording: str) -> list[RawSeries]:
    return list(read_series(RECORDINGS / recording / "recording.jsonl.xz"))


@cache
def load_watch() -> list[dict[str, Any]]:
    with lzma.open(RECORDINGS / "exits" / "pods.jsonl.xz") as lines:
        return [json.loads(line) for line in lines]


def explain(
    series: Sequence[RawSeries], since: float, until: float, known: KnownCluster | None = None
) -> list[Incident]:
    timelines = read_timelines(drop_period(series, until, math.inf), Grid.within(since, until, SCRAPE_S), known=known)
    return join_crash_loops(incident for timeline in timelines for incident in find_incidents(timeline))


def list_remaining(at: float) -> KnownCluster:
    latest = {event["object"]["metadata"]["uid"]: event for event in load_watch() if event["time"] <= at}
    return KnownCluster(list_pods([event["object"] for event in latest.values() if event["type"] != "DELETED"]))


def replay_watch(store: Store) -> KnownCluster:
    """Store the watch's events, several at a time, and then forget the API."""
    batcher = PodBatcher(FUNCTION_LABELS)
    for number, event in enumerate(load_watch(), 1):
        batcher.event(event["type"], msgspec.Raw(msgspec.json.encode(event["object"])), to_datetime(event["time"]))
        if number % 10 == 0 or number == len(load_watch()):
            for part in batcher.take():
                ingest(store, "c", part.batch, collected=part.at)
    return store.read(lambda con: read_known_cluster(con, "c", to_datetime(SINCE), ClusterObjects()))


def summarise(incident: Incident) -> str:
    """Return the culprits or else the cause, followed by each exit."""
    blamed = [drop_kind(each.workload) for each in incident.culprits] or [incident.cause]
    return " ".join([*blamed, *(each.harm for victim in incident.victims for each in victim.disruptions)])


def test_the_service_explains_all_eight_situations(tmp_path: Path) -> None:
    incidents = explain(load_series("exits"), SINCE, UNTIL, replay_watch(Store(tmp_path / "store.duckdb")))
    expected = {
        "shop/cart": ("data/export oom_kill oom_kill", "growth"),
        "shop/search": ("logs/gateway eviction", "growth"),
        "logs/gateway": ("own eviction", "its own usage"),
        "ml/ranker": ("own eviction", "took most of the memory itself"),
        "web/api": ("own restart", "crashed with exit code 1"),
        "media/worker": ("own oom_kill", "own memory limit"),
        "batch/filler": ("own eviction", "preempted"),
        "web/docs": ("own eviction", "drain"),
        "ci/builder": ("own eviction", "emptyDir scratch"),
    }
    by_victim = {drop_kind(each.victims[0].workload): each for each in incidents}
    assert len(incidents) == len(expected)
    for victim, (summary, phrase) in expected.items():
        assert summarise(by_victim[victim]) == summary
        assert phrase in by_victim[victim].reason
    [export] = by_victim["shop/cart"].culprits
    assert (round(export.request / MIB), round(export.after / export.request)) == (144, 9)
    assert export.process_memory < 20 * MIB
    assert by_victim["shop/search"].culprits[0].container == "shipper"


def test_a_scan_counts_both_kills_although_the_status_has_only_the_last() -> None:
    until = FIRST_HARM + 90
    incidents = explain(load_series("exits"), SINCE, until, list_remaining(until))
    assert [summarise(each) for each in incidents if each.node == "node-1"] == ["data/export oom_kill oom_kill"]


def test_a_scan_names_each_culprit_at_once_and_nobody_else_wherever_the_recording_ends() -> None:
    events = read_events(RECORDINGS / "exits" / "truth.csv")
    for until in range(FIRST_HARM + SCRAPE_S, UNTIL + 1, 3 * SCRAPE_S):
        incidents = explain(load_series("exits"), SINCE, until, list_remaining(until))
        _, innocent = score_incidents(events, msgspec.to_builtins(incidents))
        assert not innocent, until
        assert sum(bool(incident.culprits) for incident in incidents) == (2 if until > FIRST_EVICTION else 1), until


def read_clock(clock: str) -> float:
    return datetime.fromisoformat(f"2026-12-29T{clock}Z").timestamp()


@pytest.mark.parametrize("has_state_metrics", [True, False])
def test_kills_by_the_whole_kernel_on_cgroup_v2(has_state_metrics: bool) -> None:
    def scan(since: str, until: str, recording: str = "kernel-oom") -> list[Incident]:
        series = [each for each in load_series(recording) if has_state_metrics or not each[0].startswith("kube_")]
        return explain(series, read_clock(since), read_clock(until))

    def find(incidents: Sequence[Incident], clock: str) -> Incident:
        exits = [(each.at, incident) for incident in incidents for each in incident.victims[0].disruptions]
        [incident] = [incident for at, incident in exits if abs(at.timestamp() - read_clock(clock)) <= 45]
        return incident

    whole = scan("10:23:45", "11:01:00")
    expected = {
        "10:30:02": "own oom_kill",
        "10:33:35": "data/importer oom_kill",
        "10:36:56": "own oom_kill",  # Its limit was raised later.
        "10:39:56": "unknown restart",  # A probe failed. Exit code 137 does not say why.
        "10:43:28": "unknown oom_kill",  # No sample shows the Job's spike.
        "10:47:36": "search/indexer oom_kill",
        "10:54:07": "search/indexer eviction",
        "10:59:28": "data/importer oom_kill oom_kill oom_kill",
    }
    assert {clock: summarise(find(whole, clock)) for clock in expected} == expected
    assert {drop_kind(each.workload) for each in find(whole, "10:43:28").suspects} <= {"data/report"}
    assert find(whole, "10:33:35").culprits[0].request == (
        pytest.approx(1200 * MIB, abs=MIB) if has_state_metrics else None
    )
    assert find(scan("10:23:45", "10:48:15"), "10:47:36").cause != "own"
    frozen = scan("10:09:00", "10:19:00", "kernel-oom/freeze")
    assert {word for each in frozen if each.culprits for word in summarise(each).split()} == {
        "data/importer",
        "unavailable",
    }


def test_a_leak_of_threads_is_blamed_although_scrapes_of_the_node_failed() -> None:
    pods = json.loads(lzma.decompress((RECORDINGS / "process-ids" / "pods.json.xz").read_bytes()))
    [incident] = explain(load_series("process-ids"), 1_798_820_940, 1_798_821_240, KnownCluster(list_pods(pods)))
    assert incident.resource == "process_ids"
    assert [drop_kind(culprit.workload) for culprit in incident.culprits] == ["batch/crawler"]
    assert [drop_kind(victim.workload) for victim in incident.victims] == ["shop/worker"]
