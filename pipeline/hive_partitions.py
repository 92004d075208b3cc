"""Names of Hive-style partition directories (``column=value``), as used by the Parquet export."""

from pathlib import Path
from typing import Final
from urllib.parse import quote, unquote

#: Hive's name for the partition of null values.
NULL_PARTITION: Final = "__HIVE_DEFAULT_PARTITION__"


def format_partition(column: str, value: str) -> str:
    """Return the directory name for one value of a column. The value is percent-encoded."""
    return f"{column}={quote(value, safe='')}"


def parse_partition(path: Path, column: str) -> str | None:
    """Return the value of a column from the directories in a path, or None if it is absent or null."""
    for directory in path.parents:
        if directory.name.startswith(f"{column}=") and directory.name != f"{column}={NULL_PARTITION}":
            return unquote(directory.name.removeprefix(f"{column}="))
    return None
