"""Change the stored enrolments of a trial: record what the API server shows of their pods, and move them."""

from collections.abc import Sequence
from typing import Literal, NamedTuple

import pyarrow as pa
from duckdb import DuckDBPyConnection


class ListedPod(NamedTuple):
    """A pod with an enrolment's label that the API server has listed."""

    namespace: str
    enrolment: str
    seen: Literal["created", "crashed", "gated"]


def record_listed_pods(con: DuckDBPyConnection, trial: str, pods: Sequence[ListedPod]) -> None:
    """Mark the enrolments of pods as seen. A pod that was once gated or crashed keeps that mark."""
    con.register("listed_pods", pa.Table.from_pylist([pod._asdict() for pod in pods]))
    con.execute(
        """
        UPDATE trial_enrolments AS e SET seen = p.seen
        FROM (SELECT DISTINCT ON (namespace, enrolment) * FROM listed_pods) AS p
        WHERE e.trial = ? AND e.namespace = p.namespace AND e.enrolment = p.enrolment
            AND (e.seen IS NULL OR (e.seen = 'created' AND p.seen <> 'created'))
        """,
        [trial],
    )
    con.unregister("listed_pods")


def move_namespace(con: DuckDBPyConnection, namespace: str, source: str, target: str) -> None:
    """Move a namespace's enrolments, with their pods and scores, from one trial ID to another."""
    for table, column in (("trial_pods", "enrolment"), ("trial_scores", "unit"), ("trial_enrolments", "enrolment")):
        con.execute(
            f"""
            UPDATE {table} SET trial = $target WHERE trial = $source AND {column} IN (
                SELECT enrolment FROM trial_enrolments WHERE trial = $source AND namespace = $namespace
            )
            """,
            {"namespace": namespace, "source": source, "target": target},
        )
