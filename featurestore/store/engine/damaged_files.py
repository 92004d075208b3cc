"""Keep damaged files for inspection, with a report of what happened.

A damaged file stays in its directory as ``NAME.damaged-TIME``, and its report is ``NAME.damaged-TIME.txt``.
``colocate doctor`` and ``/metrics`` show it until the user deletes it.
"""

import os
import shutil
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from glob import escape
from pathlib import Path

import structlog

_log = structlog.get_logger(__name__)

_MARK = ".damaged-"


@dataclass(frozen=True, slots=True)
class DamagedFile:
    """A kept file, with a description of the damage and of the recovery."""

    path: Path
    report: str


def name_kept_file(path: Path, mark: str = _MARK) -> Path:
    """Return a new name in the same directory under which to keep a file."""
    return path.with_name(f"{path.name}{mark}{datetime.now(UTC):%Y%m%dT%H%M%S.%fZ}")


def keep(path: Path, report: str) -> Path:
    """Give a damaged file a second name, so that it survives when it is deleted or replaced, and write the report.

    Keeping the same file again changes nothing.

    Returns:
        The second name.

    Raises:
        OSError: If the directory is not writable.
    """
    for earlier in list_kept(path.parent, escape(path.name)):
        if earlier.path.samefile(path):
            return earlier.path
    kept = name_kept_file(path)
    try:
        os.link(path, kept)
    except OSError:  # the file system has no hard links
        shutil.copyfile(path, kept)
    with suppress(OSError):  # a full disk must not prevent the recovery
        kept.with_name(f"{kept.name}.txt").write_text(f"{report}\n", encoding="utf-8")
    _log.warning("damaged file", file=str(path), kept_as=str(kept), detail=report)
    return kept


def list_kept(directory: Path, pattern: str) -> Iterator[DamagedFile]:
    """Yield the kept files in a directory whose original name matches a glob pattern."""
    for path in sorted(directory.glob(f"{pattern}{_MARK}*Z")):
        try:
            report = path.with_name(f"{path.name}.txt").read_text(encoding="utf-8", errors="replace").strip()
        except OSError:
            report = "the file was damaged"
        yield DamagedFile(path, report)
