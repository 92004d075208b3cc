"""Save the plots of a model's findings with it, so that a server can show them without the database."""

from collections.abc import Sequence

import msgspec
import pyarrow as pa

from diagnosis.findings.plot_queries import build_plots
from diagnosis.problems.published import list_functions, read_plots
from featurestore.records.findings import Findings, NoisyNeighbour
from featurestore.records.hourly_loss import RETENTION
from featurestore.snapshot import Snapshot
from featurestore.store.engine.database import Store
from interference.registry import models
from pipeline.records import Period

_LATEST_PLOTS = "SELECT victim, aggressor, arg_max(document, model) FROM pair_plots WHERE cluster = ? GROUP BY ALL"


def save_plots(store: Store, snapshot: Snapshot, cluster: str, findings: Findings) -> None:
    """Add the plots of all findings to the active model, unless it has some.

    A plot shows the reported period. A finding that did no harm in it keeps its last plot.
    """
    if findings.since is None or findings.until is None or read_plots(snapshot, cluster):
        return
    functions = list_functions(snapshot, cluster)
    earlier = store.read(lambda con: con.execute(_LATEST_PLOTS, [cluster]).fetchall())
    documents = {(victim, aggressor): document for victim, aggressor, document in earlier}

    def draw(selected: Sequence[NoisyNeighbour], period: Period) -> None:
        of_functions = [each for each in selected if each.is_of_function or each.victim in functions]
        of_services = [each for each in selected if each not in of_functions]
        plots = build_plots(store, cluster, period, of_services, of_functions)
        documents.update({pair: msgspec.json.encode(plot).decode() for pair, plot in plots.items()})

    estimated = findings.slowdowns
    draw([finding for finding in estimated if finding.harm.has_loss], Period(findings.since, findings.until))
    missing = [
        each for each in estimated if not each.harm.has_loss and (each.victim, each.aggressor) not in documents
    ]
    draw(missing, Period(findings.until - RETENTION, findings.until))
    pairs = {(finding.victim, finding.aggressor) for finding in estimated} & documents.keys()
    rows = [{"victim": pair[0], "aggressor": pair[1], "document": documents[pair]} for pair in sorted(pairs)]
    if rows:
        tables = {"pair_plots": pa.Table.from_pylist(rows)}
        store.write(lambda con: models.insert_tables(con, cluster, snapshot.models[cluster], tables))
