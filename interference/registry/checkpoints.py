"""Store the intermediate results of a cluster's training, so that a later run does not compute them again.

A checkpoint is a file in the directory of the slices. Its name must follow from its inputs. It can always be computed
again, so the database does not list it, backups omit it, and a damaged one counts as missing.
"""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import msgspec
from filelock import FileLock

from featurestore.store.engine.database import Store
from interference.registry import slices
from pipeline.errors import BadInput

_SUFFIX: Final = ".checkpoint"


@dataclass(frozen=True, slots=True)
class Checkpoints:
    """The checkpoints of one cluster. The methods raise `BadInput` if the directory cannot be used."""

    store: Store
    cluster: str

    def load[Value](self, name: str, kind: type[Value]) -> Value | None:
        """Return a checkpoint, or None if it is missing or damaged."""
        try:
            return slices.read_summary(self._path(name), kind)
        except slices.DamagedSlice, msgspec.DecodeError:
            return None

    def save(self, name: str, value: object) -> None:
        """Add or replace a checkpoint atomically."""
        with self._lock():
            slices.write_summary(self._path(name), value, sync=False)

    def delete(self, prefix: str = "", *, keep: Iterable[str] = ()) -> None:
        """Delete the checkpoints whose names start with `prefix`, except those that start with an entry of `keep`."""
        current_stems = tuple(self._path(name).stem for name in keep)
        with self._lock():
            # The pattern also matches the temporary files of a run that was killed.
            for path in self.store.slice_directory.glob(f"*{self._path(prefix).stem}*{_SUFFIX}*"):
                if not path.name.startswith(current_stems):
                    path.unlink()

    def _path(self, name: str) -> Path:
        return self.store.slice_directory / f"{slices.compute_fingerprint(self.cluster)}-{name}{_SUFFIX}"

    @contextmanager
    def _lock(self) -> Iterator[None]:
        """Take a lock of its own, because pooling saves checkpoints while it holds that of the slices."""
        directory = self.store.slice_directory
        try:
            directory.mkdir(exist_ok=True)
            with FileLock(directory / ".checkpoints.lock"):
                yield
        except OSError as error:
            raise BadInput(f"{directory}: cannot write slices: {error.strerror or error}") from error
