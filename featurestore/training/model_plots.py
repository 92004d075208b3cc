"""Save the plots of a model's findings with it, so that a server can show them without the database."""

from functools import partial

import msgspec
import pyarrow as pa
from duckdb import DuckDBPyConnection

from featurestore.findings.plot_queries import MAX_FUNCTION_PLOTS, MAX_PLOTS, build_plots
from featurestore.findings.published import join_pair_details
from featurestore.findings.ranking import rank_neighbours
from featurestore.registry import models
from featurestore.registry.models import Model
from featurestore.snapshot import iter_rows
from featurestore.store.database import Store
from featurestore.store.queries import query_arrow
from featurestore.verdicts import Verdict
from pipeline.records import Period


def save_plots(store: Store, model: Model) -> None:
    """Compute the plots of a saved model's top findings, and add them to the model as the table ``pair_plots``."""
    if model.period_start is None or model.period_end is None:
        return
    tables = store.read(partial(_read_finding_tables, model=model))
    from_windows = {(row["victim"], row["aggressor"]) for row in iter_rows(tables["pairs"]) if row["signal"]}
    findings = rank_neighbours(join_pair_details(tables))[:MAX_PLOTS]
    workloads = [finding for finding in findings if (finding.victim, finding.aggressor) in from_windows]
    functions = [finding for finding in findings if (finding.victim, finding.aggressor) not in from_windows]

    plots = build_plots(
        store, model.cluster, Period(model.period_start, model.period_end), workloads, functions[:MAX_FUNCTION_PLOTS]
    )
    rows = [
        {"victim": victim, "aggressor": aggressor, "document": msgspec.json.encode(plot).decode()}
        for (victim, aggressor), plot in plots.items()
    ]
    if rows:
        table = pa.Table.from_pylist(rows)
        store.write(lambda con: models.insert_tables(con, model.cluster, model.model, {"pair_plots": table}))


def _read_finding_tables(con: DuckDBPyConnection, model: Model) -> dict[str, pa.Table]:
    query = "SELECT * FROM pairs WHERE cluster = ? AND model = ? AND verdict = ?"
    return {
        "pairs": query_arrow(con, query, [model.cluster, model.model, Verdict.FOUND.value]),
        **{name: models.read_table(con, model, name) for name in ("window_pairs", "functions", "baselines")},
    }
