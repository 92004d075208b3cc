"""A temporary file for validated rows, so that an import can check all its files without holding them in memory."""

import os
import tempfile
from collections.abc import Iterator
from typing import IO

import pyarrow as pa

from pipeline.errors import BadInput


class TableSpool:
    """Tables that are kept compressed in a file, and can be read in order any number of times."""

    def __init__(self, file: IO[bytes]) -> None:
        self._file = file
        self._extents: list[tuple[int, int]] = []

    def __len__(self) -> int:
        """Return the number of tables."""
        return len(self._extents)

    def __iter__(self) -> Iterator[pa.Table]:
        """Read the tables, one at a time."""
        for offset, size in self._extents:
            self._file.seek(offset)
            yield pa.ipc.open_stream(self._file.read(size)).read_all()

    def append(self, table: pa.Table) -> None:
        """Add a table, or raise `BadInput` if there is no space for it."""
        sink = pa.BufferOutputStream()
        with pa.ipc.new_stream(sink, table.schema, options=pa.ipc.IpcWriteOptions(compression="lz4")) as writer:
            writer.write_table(table)
        try:
            self._extents.append((self._file.seek(0, os.SEEK_END), self._file.write(sink.getvalue())))
            self._file.flush()
        except OSError as error:
            raise BadInput(
                f"{tempfile.gettempdir()}: cannot keep the checked rows: {error.strerror}; set TMPDIR to another disk"
            ) from None

    def truncate(self, n_tables: int) -> None:
        """Forget all but the first tables."""
        del self._extents[n_tables:]
