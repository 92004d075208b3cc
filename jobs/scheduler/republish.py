"""Rebuild an unreadable snapshot from the store, for example after an upgrade or after damage to the file.

Otherwise the service would have no model until the next training run, and an installation that only imports files
schedules none.
"""

import argparse
import sys
from collections.abc import Sequence
from datetime import UTC, datetime
from pathlib import Path

import structlog

from featurestore.store.engine.database import Store
from interference.registry import snapshot_builder, snapshot_file
from interference.registry.snapshot_builder import write_snapshot_file
from jobs.config import Settings, load_settings
from jobs.runtime import logs
from jobs.runtime.periodic import FileSignature, PeriodicTask, file_signature
from jobs.scheduler.processes import JobRunner
from pipeline.errors import BadInput, ColocationError
from pipeline.package_names import qualify_module

_log = structlog.get_logger(__name__)

_CHECK_INTERVAL_S = 10.0


class Republisher:
    """Checks the snapshot whenever its file changes, and rebuilds it in a child process if it is unreadable."""

    def __init__(self, settings: Settings, config_path: Path | None) -> None:
        self._settings = settings
        self._arguments = ("--config", str(config_path)) if config_path is not None else ()
        self._runner = JobRunner()
        self._checked: FileSignature = ()
        self._thread = PeriodicTask("republisher", _CHECK_INTERVAL_S, self._run)

    def start(self) -> None:
        """Start the check in a background thread."""
        self._thread.start()

    def close(self) -> None:
        """Terminate the child process if it is still running."""
        self._runner.stop()
        self._thread.close()

    def _run(self) -> None:
        store = self._settings.store.path
        path = self._settings.store.snapshot
        signature = file_signature([path])
        checked = self._checked
        self._checked = signature
        if signature == checked or not store.exists() or not path.exists():
            return
        if not snapshot_file.is_damaged(path) and (checked or _is_readable(path)):  # formats change only at a start
            return
        timeout = self._settings.schedule.job_limit.total_seconds()
        exit_status = self._runner.run(qualify_module("jobs.scheduler.republish"), self._arguments, timeout)
        if exit_status is not None and (exit_status.timed_out or exit_status.code):
            _log.warning("failed to rebuild the snapshot; run colocate learn", code=exit_status.code)


def _is_readable(path: Path) -> bool:
    try:
        snapshot_file.load_snapshot(path)
    except BadInput:
        return False
    return True


def republish_snapshot(settings: Settings, now: datetime) -> bool:
    """Rebuild and publish the snapshot. Return False if another process published one in the meantime."""
    store = Store(settings.store.path, settings.store.deadline)
    snapshot = store.read(lambda con: snapshot_builder.build_snapshot(con, now))
    if _is_readable(settings.store.snapshot):
        return False
    write_snapshot_file(snapshot, settings.store.snapshot)
    _log.info("rebuilt the unreadable snapshot from the store", version=snapshot.version)
    return True


def main(arguments: Sequence[str] | None = None) -> int:
    """Rebuild the snapshot in the child process and return the exit code."""
    parser = argparse.ArgumentParser(prog="republish")
    parser.add_argument("--config", type=Path)
    args = parser.parse_args(arguments)
    logs.configure()
    try:
        settings = load_settings(args.config)
        logs.configure(logs.LEVELS[settings.log.level])
        republish_snapshot(settings, datetime.now(UTC))
    except ColocationError as error:
        _log.error("failed to rebuild the snapshot", error=str(error))
        return 2
    return 0


if __name__ == "__main__":
    sys.exit(main())
