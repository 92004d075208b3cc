"""A lock that allows only one export at a time to write to a directory."""

import fcntl
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from pipeline.errors import BadInput


@contextmanager
def lock_export_directory(directory: Path) -> Iterator[None]:
    """Create a directory if needed and lock it. The lock is released even if the process is killed.

    Raises:
        BadInput: If the path is a file or another export has the lock.
        OSError: If the directory cannot be created.
    """
    if directory.exists() and not directory.is_dir():
        raise BadInput(f"{directory}: is a file; specify a directory to export to")
    directory.mkdir(parents=True, exist_ok=True)
    # The directory itself is locked, because filelock would leave a file in the export.
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise BadInput(f"{directory}: another export is writing to this directory") from None
        yield
    finally:
        os.close(descriptor)
