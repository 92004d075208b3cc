"""Store the history of a trial whose advice does harm."""

import json
from collections.abc import Sequence
from datetime import timedelta

from duckdb import DuckDBPyConnection

from featurestore.records.trials import Trial
from featurestore.store.engine.database import Store


def store_pending_advised_pods(
    store: Store, trial: Trial, namespaces: Sequence[str] = ("shop", "blog"), seen: str | None = "created"
) -> None:
    """Enrol 100 pods in the trial's first 100 seconds. After an hour, only the 20 held-out ones have started.

    In a trial of the whole cluster, the pods are spread over `namespaces`.
    """
    collected = trial.started + timedelta(hours=1)

    def insert(con: DuckDBPyConnection, table: str, **row: object) -> None:
        columns = ", ".join(f'${name} AS "{name}"' for name in row)
        con.execute(f"INSERT INTO {table} BY NAME SELECT {columns}", row)

    def write(con: DuckDBPyConnection) -> None:
        for number in range(100):
            identity = {
                "cluster": trial.cluster,
                "namespace": trial.namespace or namespaces[number % len(namespaces)],
            }
            name, at = f"{trial.id}-{namespaces[0]}-{number}", trial.started + timedelta(seconds=number)
            arm = "advised" if number % 5 else "held-out"
            enrolment = {"trial": trial.id, "enrolment": name, "at": at, "arm": arm, "holdout_share": 0.2}
            insert(con, "trial_enrolments", **identity, **enrolment, workload="web", seen=seen)
            if arm == "held-out":
                labels = json.dumps({"colocation.internal/trial-enrolment": name})
                pod = {"uid": name, "pod": name, "node": "n", "phase": "Running", "labels": labels}
                insert(con, "placements", **identity, **pod, started=at, last_seen=collected)
        con.execute("DELETE FROM watermarks")
        insert(con, "watermarks", cluster=trial.cluster, source="placements", scope="", at=collected)

    store.write(write)
