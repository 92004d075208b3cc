"""Protect the DuckDB file from a crash in the middle of writing a block.

DuckDB 2.0.1 puts the metadata of a checkpoint into the free parts of blocks that are in use, and overwrites these
blocks in place. If a kill or a power failure interrupts that write, the block fails its checksum, and the whole
database is unreadable. A writer therefore saves these blocks first, as SQLite does in its rollback journal.

A checkpoint ends by changing the file's headers, so a journal applies only while they are unchanged. It therefore
protects only the first checkpoint after the file is opened. One transaction causes no second one.

This depends on DuckDB's internals. Read ``docs/adr/0014-exact-duckdb-version.md`` before you change its version.
"""

import os
import zlib
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec
from duckdb import DuckDBPyConnection

from featurestore.store.engine.recovery import exclude_writers, journal_path
from pipeline.errors import TemporaryError

#: The size of the main header and the two alternating database headers. The blocks follow them.
HEADER_BYTES: Final = 3 * 4096

_REUSABLE_BLOCKS: Final = """
SELECT block_id, block_size
FROM pragma_metadata_info('store') AS metadata, pragma_database_size()
WHERE database_name = 'store' AND metadata.free_blocks > 0
"""


class _Journal(msgspec.Struct, frozen=True):
    """The headers of a database file, and some of its blocks by their offset."""

    headers: bytes
    blocks: dict[int, bytes]


def save_blocks(con: DuckDBPyConnection, path: Path, descriptor: int) -> None:
    """Save the blocks that the next checkpoint can overwrite.

    Args:
        con: Connection that has attached the database for writing, under the name ``store``.
        path: The database file.
        descriptor: That file, open for reading. Opening and closing it here would release DuckDB's lock.

    Raises:
        OSError: If the journal cannot be written.
    """
    blocks = {}
    for block_id, size in con.execute(_REUSABLE_BLOCKS).fetchall():
        offset = HEADER_BYTES + block_id * size
        blocks[offset] = os.pread(descriptor, size, offset)
    journal = _Journal(os.pread(descriptor, HEADER_BYTES, 0), blocks)
    with journal_path(path).open("wb") as file:
        file.write(zlib.compress(msgspec.msgpack.encode(journal), level=0))  # only for its checksum
        file.flush()
        os.fsync(file.fileno())


def finish_write(path: Path) -> None:
    """Restore the saved blocks unless the checkpoint completed, and delete the journal.

    This does nothing if a writer has the database open, or if this process may not change it. The caller must
    exclude the other threads, as for `featurestore.store.engine.recovery`.
    """
    if not journal_path(path).exists():
        return
    with suppress(OSError, TemporaryError), exclude_writers(path), path.open("r+b") as database:
        journal = _read_journal(path)
        if journal is not None and journal.headers == database.read(HEADER_BYTES):
            for offset, block in journal.blocks.items():
                if os.pread(database.fileno(), len(block), offset) != block:
                    database.seek(offset)
                    database.write(block)
            database.flush()
            os.fsync(database.fileno())
        journal_path(path).unlink()


def _read_journal(path: Path) -> _Journal | None:
    """Return the journal, or None if it is incomplete. Its writer has then not changed the database."""
    try:
        return msgspec.msgpack.decode(zlib.decompress(journal_path(path).read_bytes()), type=_Journal)
    except zlib.error, msgspec.DecodeError:
        return None
