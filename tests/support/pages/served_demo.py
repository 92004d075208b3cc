"""Run ``colocate demo --serve`` and add data that the recording lacks, such as the outcomes of decisions."""

import json
import os
import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import NamedTuple

import httpx

from colocation_advisor.demo.replay_environment import CLUSTER
from featurestore.records.trials import TrialStatus
from featurestore.store.engine.control_store import ControlStore
from featurestore.store.engine.database import Store
from featurestore.store.tables import decisions
from featurestore.store.tables.decisions import Decision
from featurestore.store.writes.decision_spool import Spool, flush_spool
from interference.registry import snapshot_builder, snapshot_file
from jobs.trial.trial_store import StoredTrial, delete_trial, put_result, put_trial
from testbed.programs.processes import terminate_process
from testbed.programs.waiting import wait_until
from tests.support.services.sample_trials import halted_status, sample_result, sample_status

DEMO_TIMEOUT_S = 600.0
#: Number of recorded pods that get a synthetic decision.
_DECISION_COUNT = 40


class Demo(NamedTuple):
    """A running demo server."""

    url: str
    directory: Path
    process: subprocess.Popen[bytes]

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
    command = [
        sys.executable,
        "-m",
        "colocation_advisor.cli",
        "demo",
        "--serve",
        "--verbose",
        "--port",
        "0",
        "--directory",
        str(directory),
    ]
    directory.mkdir(parents=True, exist_ok=True)
    log = directory / "log"
    with (directory / "stdout").open("wb") as stdout, log.open("wb") as errors:
        process = subprocess.Popen(command, stdout=stdout, stderr=errors, env={**os.environ, **environment})
    try:
        wait_until(lambda: _port(log) is not None or process.poll() is not None, DEMO_TIMEOUT_S)
        port = _port(log)
        assert port is not None, log.read_text()
        url = f"http://127.0.0.1:{port}"
        demo = Demo(url, directory, process)
        wait_until(lambda: "Press Ctrl-C" in demo.output and _ready(url), DEMO_TIMEOUT_S)  # All clusters are stored.
        yield demo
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
    """Add decisions with outcomes and trials with results to the demo, and publish a snapshot."""
    store = demo.store
    [[at]] = store.read(lambda con: con.execute("SELECT max(finished) FROM runs").fetchall())
    at = at.astimezone(UTC) + timedelta(seconds=1)
    _store_decisions(demo, at)
    control = ControlStore(demo.directory / "colocation.control.sqlite")
    for status in (
        sample_status(sample_result(0.04), cluster=CLUSTER, namespace="tried"),
        halted_status(cluster=CLUSTER, namespace="harmed"),
    ):
        save_status(control, status, at)
    snapshot_file.write_snapshot(
        store.read(lambda con: snapshot_builder.build_snapshot(con, at)), demo.directory / "colocation.snapshot"
    )


def _store_decisions(demo: Demo, at: datetime) -> None:
    """Store decisions for the oldest pods. Every second pod followed the advice."""
    query = """
        SELECT namespace, pod, node, function, started FROM placements WHERE cluster = ? ORDER BY started, uid LIMIT ?
    """
    rows = demo.store.read(lambda con: con.execute(query, [CLUSTER, _DECISION_COUNT]).fetchall())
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


def save_status(control: ControlStore, status: TrialStatus, now: datetime) -> None:
    """Store a trial and its result as they are, replacing the trial of the same scope."""

    def write(con: sqlite3.Connection) -> None:
        delete_trial(con, status.trial.cluster, status.trial.namespace)
        put_trial(con, StoredTrial(status.trial, ""), now)
        if status.result is not None:
            put_result(con, status.trial, status.result)

    control.write(write)
