"""The directories of the private cache. Each has a store of windows, and the result of the last scan of them."""

import os
import shutil
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from filelock import FileLock

from pipeline.errors import BadInput

#: Name of the cluster in the cached store.
CLUSTER: Final = "default"
STORE_FILE: Final = "history.duckdb"
LOCK_FILE: Final = "lock"


def default_cache_directory() -> Path:
    """Return the directory for scans in the user's cache, following the XDG Base Directory Specification."""
    return Path(os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache")) / "colocate" / "scan"  # noqa: PTH111


@contextmanager
def lock_cache(root: Path, key: str) -> Iterator[Path]:
    """Yield a directory that only its owner can enter, once no other scan is writing to it."""
    directory = root / key
    try:
        root.mkdir(mode=0o700, parents=True, exist_ok=True)
        directory.mkdir(mode=0o700, exist_ok=True)
        if directory.is_symlink() or (sys.platform != "win32" and directory.stat().st_uid != os.geteuid()):
            raise BadInput(f"cache directory {directory}: is a link or belongs to another user; delete it")
        directory.chmod(0o700)
        with FileLock(directory / LOCK_FILE):
            for path in directory.iterdir():  # temporary files of a scan that was killed
                is_scratch_directory = path.is_dir() and path.suffix != ".slices"
                if path.name.startswith(".") or path.suffix == ".tmp" or is_scratch_directory:
                    delete_path(path)
            try:
                yield directory
            finally:
                for path in directory.iterdir():
                    path.chmod(0o700 if path.is_dir() else 0o600)
    except OSError as error:
        raise BadInput(f"cache directory {root}: {error.strerror}; set XDG_CACHE_HOME to a writable one") from None


def delete_path(path: Path) -> None:
    """Delete a file, or a directory with its content."""
    if path.is_dir():
        shutil.rmtree(path)
    else:
        path.unlink()
