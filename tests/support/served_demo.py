"""Run ``colocate demo --serve`` and add data that the recording lacks, such as disks, decisions and trials."""

import itertools
import json
import os
import sqlite3
import subprocess
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any, NamedTuple

import httpx
import msgspec

from featurestore.registry import snapshot_builder, snapshot_file
from featurestore.store import decisions, queries
from featurestore.store.control_store import ControlStore
from featurestore.store.database import Store
from featurestore.store.decision_spool import Spool, flush_spool
from featurestore.store.decisions import Decision
from featurestore.store.ingest import ingest
from featurestore.trial_records import TrialStatus
from jobs.demo.replay_environment import CLUSTER
from jobs.trial.trial_store import StoredTrial, delete_trial, put_result, put_trial
from pipeline.collectors import disks, regions
from pipeline.records import Listing
from tests.support.disks import capacity, pod, pod_with_volume, reservation, storage_classes
from tests.support.processes import terminate_process
from tests.support.sample_trials import halted_status, sample_result, sample_status
from tests.support.service import encode_json, review, wait_until

DEMO_TIMEOUT_S = 240.0
#: Number of recorded pods that get a synthetic decision.
_DECISION_COUNT = 40


class Demo(NamedTuple):
    """A running demo server."""

    url: str
    directory: Path
    process: "subprocess.Popen[bytes]"

    @property
    def output(self) -> str:
        """The standard output so far."""
        return (self.directory / "stdout").read_text(encoding="utf-8")

    @property
    def store(self) -> Store:
        """The demo's store."""
        return Store(self.directory / "colocation.duckdb")


@contextmanager
def serve_demo(directory: Path, **environment: str) -> Iterator[Demo]:
    """Start the demo, wait until it is ready, and stop it when the context ends."""
    command = [sys.executable, "-m", "jobs.cli", "demo", "--serve", "--port", "0", "--directory", str(directory)]
    directory.mkdir(parents=True, exist_ok=True)
    log = directory / "log"
    with (directory / "stdout").open("wb") as stdout, log.open("wb") as errors:
        process = subprocess.Popen(command, stdout=stdout, stderr=errors, env={**os.environ, **environment})
    try:
        wait_until(lambda: _port(log) is not None or process.poll() is not None, DEMO_TIMEOUT_S)
        port = _port(log)
        assert port is not None, log.read_text()
        url = f"http://127.0.0.1:{port}"
        wait_until(lambda: _ready(url), DEMO_TIMEOUT_S)
        yield Demo(url, directory, process)
    finally:
        terminate_process(process)


def _port(log: Path) -> int | None:
    for line in log.read_text().splitlines():
        if line.startswith("{") and (entry := json.loads(line)).get("event") == "listening":
            return int(entry["port"])
    return None


def _ready(url: str) -> bool:
    try:
        return httpx.get(f"{url}/readyz").status_code == 200
    except httpx.TransportError:
        return False


def enrich(demo: Demo) -> None:
    """Add disks, regions, decisions with outcomes, trials and a failed source to the demo, and publish a snapshot."""
    store = demo.store
    [[at]] = store.read(lambda con: con.execute("SELECT max(finished) FROM runs").fetchall())
    at = at.astimezone(UTC) + timedelta(seconds=1)
    for batch, source in ((regions.collect(_lister(_regions()), at), "regions"), (_disks(at), "disks")):
        ingest(store, CLUSTER, batch, collected=at, overlap=timedelta(0), source=source, started=at)
    _store_decisions(demo, at)
    control = ControlStore(demo.directory / "colocation.control.sqlite")
    for status in (
        sample_status(sample_result(0.04), cluster=CLUSTER, namespace="tried"),
        halted_status(cluster=CLUSTER, namespace="harmed"),
    ):
        save_status(control, status, at)

    def add_failure_and_drive_usage(con: Any) -> None:
        failed = queries.JobRun(CLUSTER, "workflows", at, at, 0, 3, "failed", "timeout", "")
        queries.record_run(con, failed)
        con.execute("INSERT INTO usage VALUES (?, 'drive', 'worker-1', 'sda', 'busy_ratio', ?, 0.5)", [CLUSTER, at])

    store.write(add_failure_and_drive_usage)
    snapshot_file.write_snapshot(
        store.read(lambda con: snapshot_builder.build_snapshot(con, at)), demo.directory / "colocation.snapshot"
    )


def _store_decisions(demo: Demo, at: datetime) -> None:
    """Store decisions for the oldest pods. Every second pod followed the advice."""
    query = "SELECT namespace, pod, node, function, started FROM placements ORDER BY started, uid LIMIT ?"
    rows = demo.store.read(lambda con: con.execute(query, [_DECISION_COUNT]).fetchall())
    spool = Spool(demo.directory / "elsewhere")
    for number, (namespace, name, node, function, started) in enumerate(rows):
        ranked = [{"name": node if number % 2 else "another", "score": 9.0}, {"name": "last", "score": 1.0}]
        document = {
            "nodes": ranked,
            "harm": {"baseline": 0.25, "nodes": {} if number % 2 else {node: 0.4}, "sampling_interval": 1},
        }
        decided = started.astimezone(UTC) - timedelta(seconds=1)
        spool.append(
            [Decision(f"d{number}", decided, CLUSTER, namespace, name, function or "", "prefer", "v", True,
                      "patched", document)]
        )  # fmt: skip
    spool.close()
    assert flush_spool(demo.store, demo.directory / "elsewhere").rows == len(rows)
    # Join outcomes as a training run two hours later would.
    demo.store.write(lambda con: decisions.update_outcomes(con, rows[0][4].astimezone(UTC) + timedelta(hours=2)))


def _regions() -> list[dict[str, Any]]:
    millisecond = 1767600000000
    status = {
        "state": "PROCESSING", "regionHealthy": True, "currentSeqID": 8, "lastCompletedSeqID": 7,
        "currentResetAttempt": 1, "currentMaxResetAttempts": 5, "avgDrainTimeMetric": 1200,
        "avgResetTimeMetric": 300, "lastConsistentStateTime": millisecond, "lastResetTime": millisecond,
        "lastCompletedDrain": 7, "lastCompletedReset": 6,
        "recentDrains": [{"seqId": 7, "startedAt": millisecond, "milliseconds": 1200}],
    }  # fmt: skip
    return [
        {
            "metadata": {"name": f"j-cr{index}", "namespace": "streams", "labels": {"streams.ibm.com/job": "j"}},
            "spec": {"regionIndex": index, "trigger": "periodic", "period": 5, "pesInRegion": [4, 1]},
            "status": status,
        }
        for index in range(2)
    ]


def _lister(items: list[dict[str, Any]]) -> Any:
    raw_items = tuple(msgspec.Raw(json.dumps(item).encode()) for item in items)
    return lambda path, **_: Listing(raw_items, "1")


def _disks(at: datetime) -> Any:
    drive = {"apiVersion": "csi-baremetal.dell.com/v1", "kind": "Drive", "metadata": {"name": "d1"},
             "spec": {"UUID": "d1", "NodeId": "n1", "Type": "HDD", "Health": "GOOD", "Size": 2**40}}  # fmt: skip
    objects = [
        drive,
        capacity("ac-d1", "HDDLVG", 100),
        reservation("r", "HDDLVG", 5, ["ac-d1"]),
        *storage_classes(),
        *pod_with_volume(pod("user"), "d1"),
    ]
    by_kind: dict[str, list[dict[str, Any]]] = {}
    for item in objects:
        by_kind.setdefault(item["kind"], []).append(item)
    kinds = {path: kind for kind, path in disks.PATHS.items()}

    def listed(path: str, **_: str) -> Listing:
        items = by_kind.get(kinds[path], [])
        return Listing(tuple(msgspec.Raw(json.dumps(item).encode()) for item in items), "1")

    return disks.collect(listed, at)


_UIDS = itertools.count()


def send_sample_requests(client: httpx.Client) -> None:
    """Send valid and invalid requests, so that every request counter has a sample."""
    created: Mapping[str, Any] = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "p"}, "spec": {}}
    for _ in range(3):
        client.post("/mutate", content=encode_json(review(created, uid=f"shown-{next(_UIDS)}"))).raise_for_status()
    client.post("/mutate", content=encode_json(review(namespace=1)))
    assert client.post("/mutate", content=b"no review").status_code == 400
    client.post("/v2/projects", content=b"[]")
    job = {"job": "ex", "namespace": "default",
           "pes": [{"id": 0, "operators": [{"name": "A", "placement": 'host("nowhere")'}]}]}  # fmt: skip
    node = {"apiVersion": "v1", "kind": "Node", "metadata": {"name": "n1"}, "spec": {}, "status": {}}
    client.post("/v1/host-constraints", json={"job": job, "nodes": [node]})
    client.post("/v1/disk-plans", json=pod("waits", claims=["missing"]))


def save_status(control: ControlStore, status: TrialStatus, now: datetime) -> None:
    """Store a trial and its result as they are, replacing the trial of the same scope."""

    def write(con: sqlite3.Connection) -> None:
        delete_trial(con, status.trial.cluster, status.trial.namespace)
        put_trial(con, StoredTrial(status.trial, ""), now)
        if status.result is not None:
            put_result(con, status.trial, status.result)

    control.write(write)
