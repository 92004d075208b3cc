"""At its start a service publishes anew what cannot be read of what is published, as after an upgrade.

Where clusters are collected the first learning would do it some minutes later, and where files are imported nobody.
"""

import argparse
import sys
from collections.abc import Sequence
from datetime import UTC, datetime
from pathlib import Path
from threading import Thread

import structlog

from featurestore.registry import snapshot_builder, snapshot_file
from featurestore.store.database import Store
from featurestore.training.saving import write_snapshot_file
from jobs.config import Settings, load_settings
from jobs.runtime import logs
from jobs.supervisor.processes import JobRunner
from pipeline.errors import BadInput, ColocationError

_log = structlog.get_logger(__name__)


class Republisher:
    """Looks once whether there is a snapshot that cannot be read, and has it made anew by a child process."""

    def __init__(self, settings: Settings, config_path: Path | None, directory: Path) -> None:
        self._settings = settings
        self._arguments = ("--config", str(config_path)) if config_path is not None else ()
        self._directory = directory
        self._runner = JobRunner()
        self._thread = Thread(target=self._run, name="renewal", daemon=True)

    def start(self) -> None:
        """Look, beside what else begins."""
        self._thread.start()

    def close(self) -> None:
        """End the child where it has not ended."""
        self._runner.stop()
        if self._thread.ident is not None:
            self._thread.join()

    def _run(self) -> None:
        store, path = self._settings.store.path, self._settings.store.snapshot
        if not store.exists() or not path.exists() or _is_readable(path, self._directory):
            return
        limit = self._settings.schedule.job_limit.total_seconds()
        ended = self._runner.run("jobs.supervisor.republish", self._arguments, limit)
        if ended is not None and (ended.timed_out or ended.code):
            _log.warning("snapshot not made anew: colocate learn publishes one", code=ended.code)


def _is_readable(path: Path, directory: Path | None = None) -> bool:
    try:
        snapshot_file.load_snapshot(path, directory)
    except BadInput:
        return False
    return True


def republish_snapshot(settings: Settings, now: datetime) -> bool:
    """Publish all that is known at *now*; returns False where somebody else has published meanwhile."""
    store = Store(settings.store.path, settings.store.deadline)
    snapshot = store.read(lambda con: snapshot_builder.build_snapshot(con, now))
    if _is_readable(settings.store.snapshot):
        return False
    write_snapshot_file(settings, snapshot)
    _log.info("snapshot made anew: what was published could not be read", version=snapshot.version)
    return True


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the child."""
    parser = argparse.ArgumentParser(prog="python -m jobs.supervisor.republish")
    parser.add_argument("--config", type=Path)
    given = parser.parse_args(arguments)
    logs.configure()
    try:
        settings = load_settings(given.config)
        logs.configure(logs.LEVELS[settings.log.level], settings.log.form)
        republish_snapshot(settings, datetime.now(UTC))
    except ColocationError as error:
        _log.error("snapshot not made anew", error=str(error))
        return 2
    return 0


if __name__ == "__main__":
    sys.exit(main())
