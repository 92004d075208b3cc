"""Workers that have their own installation, have other code, or die."""

import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from interference.training.spark import driver, session
from pipeline.errors import PermanentError
from tests.spark.conftest import kill_tree, start_cluster

#: Reports its start, waits for the test, and then returns its name and the environment that it ran in.
TASK = """
import sys, time

def run(marker):
    marker.touch()
    while not marker.with_name("continue").exists():
        time.sleep(0.1)
    return marker.name, sys.prefix
"""


def test_tasks_survive_one_worker_but_not_other_code_or_the_loss_of_all(tmp_path: Path, monkeypatch):
    """One test covers these in turn, because each would need a cluster of its own."""
    with start_cluster(tmp_path) as cluster:
        for directory in (tmp_path, *tmp_path.glob("worker/lib/*/site-packages")):
            (directory / "waiting_task.py").write_text(TASK)
        monkeypatch.syspath_prepend(tmp_path)
        run = __import__("waiting_task").run
        markers = [tmp_path / "first", tmp_path / "second"]

        with pytest.raises(PermanentError) as no_workers, session.open_context(cluster.url) as context:
            with ThreadPoolExecutor(1) as thread:
                results = thread.submit(list, driver.map_tasks(context, run, markers))
                while not (results.done() or all(marker.exists() for marker in markers)):
                    time.sleep(0.1)
                kill_tree(cluster.workers[0])
                (tmp_path / "continue").touch()
            assert results.result() == [(marker.name, str(tmp_path / "worker")) for marker in markers]

            monkeypatch.setattr(driver, "digest_code", lambda: "another version")
            with pytest.raises(PermanentError) as mismatch:
                list(driver.map_tasks(context, abs, [-1]))
            assert mismatch.value.reason == "spark_version_mismatch"

            kill_tree(cluster.workers[1])
            monkeypatch.setattr(session, "_WORKER_TIMEOUT_S", 2)
            list(driver.map_tasks(context, abs, [-1]))
        assert no_workers.value.reason == "spark_no_workers"
