"""The places to which the Parquet export writes: a local directory, or a directory in an object store."""

import fcntl
import os
import re
import shutil
import tempfile
from abc import ABC, abstractmethod
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final
from urllib.parse import quote, unquote

import pyarrow as pa
from pyarrow import fs

from pipeline.errors import BadInput

#: Directories for the partition being written and the partition being replaced. Parquet readers ignore names that
#: begin with a dot.
_STAGING_DIRECTORY: Final = ".writing"
_BACKUP_DIRECTORY: Final = ".before"
_STAGED_NAME: Final = "partition"
#: The path of a partition, and that of a file which the export writes, relative to its partition.
PARTITION: Final = r"\w+/cluster=[^/]+(?:/day=[\d-]+)?"
DATA_FILE: Final = r"(?:node=[^/]*/)?data_\d+\.parquet"


@dataclass(frozen=True)
class ExportTarget(ABC):
    """An export's directory.

    Attributes:
        name: Its path or URL for messages, without options.
        files: The file system that has it.
        root: Its path in that file system.
        staging: The local path at which to create a new partition.
    """

    name: str
    files: fs.FileSystem
    root: str
    staging: Path

    def list_files(self, directory: str) -> list[str]:
        """Return the files below a directory. All paths are relative to the root."""
        selector = fs.FileSelector(f"{self.root}/{directory}", allow_not_found=True, recursive=True)
        return [
            info.path.removeprefix(f"{self.root}/") for info in self.files.get_file_info(selector) if info.is_file
        ]

    @abstractmethod
    def replace(self, partition: str, staged: Path) -> None:
        """Replace the data files of a partition by those in a local directory. Its other files stay."""


class _LocalDirectory(ExportTarget):
    def replace(self, partition: str, staged: Path) -> None:
        """A directory cannot be replaced atomically, so the old one is first moved to where `_recover` finds it."""
        target = Path(self.root, partition)
        target.parent.mkdir(parents=True, exist_ok=True)
        for path in (target, *target.glob("node=*"), *_list_data_files(target)):
            if path.is_symlink():
                raise BadInput(f"{path}: is a link, which the export would replace; move its target here")
            if path.is_dir() and path.suffix == ".parquet" and not path.name.startswith("node="):
                raise BadInput(f"{path}: is a directory, but the export needs this name for a file; move it away")
        backup = Path(self.root, _BACKUP_DIRECTORY, quote(partition, safe=""))
        if target.exists():
            for path in staged.rglob("*.parquet"):  # The old files may be the only other copy of their rows.
                with path.open("rb") as file:
                    os.fsync(file.fileno())
            backup.parent.mkdir(exist_ok=True)
            target.rename(backup)
        staged.rename(target)
        if backup.exists():
            _discard(backup, target)


class _ObjectStore(ExportTarget):
    def replace(self, partition: str, staged: Path) -> None:
        """Upload the files in their sorted order, each atomically, and then delete the other data files."""
        outdated = set(self.list_files(partition))
        for name in sorted(file.relative_to(staged).as_posix() for file in staged.rglob("*.parquet")):
            target = f"{self.root}/{partition}/{name}"
            self.files.create_dir(target.rpartition("/")[0])
            content = (staged / name).read_bytes()  # An error in the block would complete a partial upload.
            with self.files.open_output_stream(target) as stream:
                stream.write(content)
            outdated.discard(f"{partition}/{name}")
        for path in outdated:
            if re.fullmatch(DATA_FILE, path.removeprefix(f"{partition}/")):
                self.files.delete_file(f"{self.root}/{path}")
        shutil.rmtree(staged)


def open_target(location: Path | str) -> AbstractContextManager[ExportTarget]:
    """Open a local directory, or a URL such as ``s3://bucket/tables`` with the credentials of the environment.

    Raises:
        BadInput: If the directory cannot be written, also within the block, or another export is writing to it.
    """
    return _open_url(str(location)) if "://" in str(location) else _open_directory(Path(location))


@contextmanager
def _open_url(url: str) -> Iterator[ExportTarget]:
    if re.match(r"\w+://[^/]*:.*@", url):
        raise BadInput("DIR: the URL contains a password; put the credentials into the environment")
    address, _, options = url.partition("?")
    name = address.rstrip("/")
    try:
        files, root = fs.FileSystem.from_uri(url)
        with tempfile.TemporaryDirectory(prefix="colocate-export-") as staging:
            yield _ObjectStore(name, files, root.rstrip("/"), Path(staging, _STAGED_NAME))
    except (pa.ArrowException, OSError) as error:
        problem = str(error).splitlines()[0].replace(f"?{options}", "")
        advice = "check the URL, that the bucket exists, and the credentials in the environment"
        raise BadInput(f"{name}: cannot be written ({problem}); {advice}") from None


@contextmanager
def _open_directory(directory: Path) -> Iterator[ExportTarget]:
    try:
        with _lock(directory):
            root = directory.resolve()
            _recover(root)
            try:
                staging = root / _STAGING_DIRECTORY / _STAGED_NAME
                staging.parent.mkdir(exist_ok=True)
                yield _LocalDirectory(str(directory), fs.LocalFileSystem(), str(root), staging)
            finally:
                _recover(root)
    except OSError as error:
        raise BadInput(f"{directory}: {error.strerror or error}") from error


@contextmanager
def _lock(directory: Path) -> Iterator[None]:
    """Create a directory if needed and lock it. The lock is released even if the process is killed."""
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


def _recover(directory: Path) -> None:
    """Restore a partition that an interrupted export had moved away, and delete the temporary directories."""
    for old in (directory / _BACKUP_DIRECTORY).glob("*"):
        if re.fullmatch(PARTITION, partition := unquote(old.name)):
            if (directory / partition).exists():
                _discard(old, directory / partition)
            else:
                old.rename(directory / partition)
    if (staged := directory / _STAGING_DIRECTORY / _STAGED_NAME).exists():
        shutil.rmtree(staged)
    for name in (_STAGING_DIRECTORY, _BACKUP_DIRECTORY):
        with suppress(OSError):  # It is missing, or has files of somebody else.
            (directory / name).rmdir()


def _list_data_files(partition: Path) -> list[Path]:
    paths = partition.rglob("*.parquet")
    return [path for path in paths if re.fullmatch(DATA_FILE, path.relative_to(partition).as_posix())]


def _discard(old: Path, new: Path) -> None:
    """Delete the data files of a replaced partition, and move all its other files to the new one."""
    for path in _list_data_files(old):
        path.unlink()
    for folder, _, names in old.walk(top_down=False):
        for name in names:
            target = new / folder.relative_to(old) / name
            target.parent.mkdir(parents=True, exist_ok=True)
            (folder / name).rename(target)
        folder.rmdir()
