"""Queries that training uses to find out which activations to read and which arrived since the last run.

Every function takes the connection that `Store.read` or `Store.write` provides. Composite activations are ignored.
"""

from datetime import UTC, datetime, timedelta

from duckdb import DuckDBPyConnection

from featurestore.schemas import ASSIGNMENT_BLOCK_US, ASSIGNMENT_WARM_UP_US


def earliest_start_needed(con: DuckDBPyConnection, cluster: str, since: datetime) -> datetime:
    """Return how far back training must read to cover the activations that ended at or after `since`.

    The result is the earliest start of those activations and of any that overlap them. An activation without an
    end is assumed to last until its timeout. The search goes back at most one day. Activations without a node are
    assigned to pods in blocks, so for them the result covers the whole first block and its warm-up.
    """
    first = since
    for _ in range(2):  # first the activations, then their co-runners
        [[earliest]] = con.execute(
            """
            SELECT min("start") FROM activations WHERE cluster = ? AND NOT composite AND "start" >= ? AND "start" < ?
                AND coalesce("end", "start" + to_milliseconds(coalesce(timeout_ms, 0))) >= ?
            """,
            [cluster, since - timedelta(days=1), first, first],
        ).fetchall()
        if earliest is not None:
            first = min(first, earliest.astimezone(UTC))
    block = timedelta(microseconds=ASSIGNMENT_BLOCK_US)
    block_start = first - (first - datetime.min.replace(tzinfo=UTC)) % block
    without_node = con.execute(
        'FROM activations WHERE cluster = ? AND "start" >= ? AND "start" < ?'
        " AND NOT composite AND node IS NULL LIMIT 1",
        [cluster, block_start, block_start + 2 * block],
    ).fetchall()
    return block_start - timedelta(microseconds=ASSIGNMENT_WARM_UP_US) if without_node else first


def count_late_activations(
    con: DuckDBPyConnection, cluster: str, ended_before: datetime, collected_after: datetime
) -> int:
    """Count the activations that ended before `ended_before` but were collected only after `collected_after`.

    Training uses this to detect data that arrived late for a period that it has already processed.
    """
    [[count]] = con.execute(
        'SELECT count(*) FROM activations WHERE cluster = ? AND "end" < ? AND collected > ? AND NOT composite',
        [cluster, ended_before, collected_after],
    ).fetchall()
    return int(count)


def has_newer_activations(
    con: DuckDBPyConnection, cluster: str, ended_after: datetime, collected_after: datetime
) -> bool:
    """Return whether any activation ended after `ended_after` and was collected after `collected_after`.

    Training uses this to detect new data since its last run.
    """
    row = con.execute(
        'SELECT 1 FROM activations WHERE cluster = ? AND "end" > ? AND collected > ? AND NOT composite LIMIT 1',
        [cluster, ended_after, collected_after],
    ).fetchone()
    return row is not None


def count_placed_activations(con: DuckDBPyConnection, cluster: str, collected_after: datetime) -> int:
    """Count the activations that were collected after `collected_after` and record the node on which they ran."""
    [[count]] = con.execute(
        "SELECT count(*) FROM activations WHERE cluster = ? AND collected > ? AND node IS NOT NULL AND NOT composite",
        [cluster, collected_after],
    ).fetchall()
    return int(count)
