"""Checksums of a cluster's rows, which show whether any of its tables has changed."""

from collections.abc import Mapping
from typing import Final

from duckdb import DuckDBPyConnection

from featurestore.store.tables.queries import list_cluster_tables

#: The tables that a training and its assessment write. All others count as their input.
_RESULT_TABLES: Final = frozenset(
    {
        *("models", "slices", "measured_slices", "activation_usage", "superseded_usage", "profile_history"),
        *("pairs", "pair_evidence", "pair_plots", "window_pairs", "fits", "covariates", "co_runner_sets"),
        *("baselines", "latencies", "concurrency", "node_causes", "hourly_loss"),
        *("function_profiles", "workload_profiles", "interference_profiles", "workload_assessments"),
        *("plans", "findings", "problems", "alerts", "changes", "settings", "proofs", "chosen_fixes"),
        "expiries",
    }
)


def digest_tables(con: DuckDBPyConnection, cluster: str) -> dict[str, int]:
    """Return a checksum for each table with rows of a cluster. The runs and the models' metrics are left out."""
    sources = {table: table for table in list_cluster_tables(con) if table != "runs"}
    sources["models"] = "(SELECT * EXCLUDE (metrics) FROM models)"
    # These are by far the largest. Whatever changes one of their rows sets its time, or renames its function.
    sources["activations"] = '(SELECT cluster, function, "start", collected, arrived FROM activations)'
    sources["activation_usage"] = '(SELECT cluster, function, "start", learned FROM activation_usage)'
    selects = [
        f"SELECT '{table}', sum(hash(*COLUMNS(*))) AS digest FROM {source} WHERE cluster = $cluster"
        for table, source in sources.items()
    ]
    query = f"FROM ({' UNION ALL '.join(selects)}) WHERE digest IS NOT NULL ORDER BY ALL"
    return dict(con.execute(query, {"cluster": cluster}).fetchall())


def select_inputs[Value](digests: Mapping[str, Value]) -> dict[str, Value]:
    """Leave out the tables that a training writes."""
    return {table: digest for table, digest in digests.items() if table not in _RESULT_TABLES}
