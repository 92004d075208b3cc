"""Read the findings, the plan and the plots of a model from the snapshot.

Training saves the findings with their measurements and plan as one document. It leaves out the verdicts on the other
neighbours, whose number grows with the square of the workloads, and which the pair table already holds.
"""

from collections.abc import Mapping
from datetime import datetime
from typing import Final

import msgspec
import pandas as pd
import pyarrow as pa
import pyarrow.compute as pc
from msgspec.structs import replace

from featurestore.arrow_conversion import to_frame
from featurestore.findings.pair_plots import PairPlot
from featurestore.findings.ranking import build_findings
from featurestore.findings.records import Findings, TimeLost, TrackedFinding
from featurestore.schemas import describe_usable_share
from featurestore.snapshot import Snapshot, iter_rows
from featurestore.verdicts import Signal

NO_PLAN_NOTE: Final = "This model has no plan. Run colocate learn, which makes one or logs why it cannot."

_DAY: Final = pd.Timedelta(days=1)
#: Two functions count as separated if the model has this much data after their last overlap.
_SEPARATED_AFTER: Final = 3 * _DAY
_TABLES: Final = ("pairs", "window_pairs", "workload_assessments", "node_causes", "functions", "baselines", "nodes")


def read_findings(snapshot: Snapshot, cluster: str, *, with_neighbours: bool = True) -> Findings:
    """Return a cluster's findings with their states and their plan, or with a note if that is missing.

    The field `neighbours` takes a pass over the whole pair table, and may be empty without `with_neighbours`.
    """
    planned = read_plan(snapshot, cluster)
    findings = planned or rank_model(snapshot, cluster)
    if planned and with_neighbours:
        findings = replace(planned, neighbours=rank_model(snapshot, cluster).neighbours)
    notes = []
    if not planned and findings.all_causes:
        notes.append(NO_PLAN_NOTE)
    tracked = read_tracked(snapshot, cluster)
    resolved = {record.subject for record in tracked if record.resolution}
    if count := sum(finding.subject in resolved for finding in findings.all_causes):
        notes.append(
            f"Resolved by now: {count:,} of these findings. Their figures include the time before that."
            ' To list the states, run colocate sql "FROM findings".'
        )
    return replace(findings, tracked=tracked, notes=notes + findings.notes)


def read_tracked(snapshot: Snapshot, cluster: str) -> list[TrackedFinding]:
    """Return the states of a cluster's current and recent findings: the open ones first, by descending cost."""
    rows = iter_rows(_select_cluster(snapshot, "tracked_findings", cluster))
    return [msgspec.convert(row, TrackedFinding) for row in rows]


def read_time_lost(snapshot: Snapshot, cluster: str) -> list[TimeLost]:
    """Return the total time lost in the last 30 days, with one point for each hour that had a fit, oldest first."""
    rows = iter_rows(_select_cluster(snapshot, "time_lost", cluster))
    return [TimeLost(**row) for row in rows]


def encode_plan(findings: Findings) -> str:
    """Return the document that `read_plan` reads."""
    return msgspec.json.encode(replace(findings, neighbours=[], baseline=None)).decode()


def read_plan(snapshot: Snapshot, cluster: str) -> Findings | None:
    """Return the saved findings without their `neighbours`, or None if there are none that this version can read."""
    documents = _select_cluster(snapshot, "plans", cluster)["document"].to_pylist()
    if not documents:
        return None
    try:
        return msgspec.json.decode(documents[0], type=Findings)
    except msgspec.ValidationError:
        return None


def read_plots(snapshot: Snapshot, cluster: str) -> dict[tuple[str, str], PairPlot]:
    """Return the plots that were saved with the cluster's model, by victim and aggressor."""
    plots = {}
    for row in iter_rows(_select_cluster(snapshot, "pair_plots", cluster)):
        plots[row["victim"], row["aggressor"]] = msgspec.json.decode(row["document"], type=PairPlot)
    return plots


def list_functions(snapshot: Snapshot, cluster: str) -> set[str]:
    """Return the functions of a cluster, including former ones that the model remembers as victims."""
    profiled = _select_cluster(snapshot, "functions", cluster)["function"]
    pairs = _select_cluster(snapshot, "pairs", cluster)
    victims = pairs["victim"].filter(pairs["signal"].is_null())
    return {*profiled.to_pylist(), *victims.unique().to_pylist()}


def find_data_end(snapshot: Snapshot, cluster: str) -> datetime | None:
    """Return the end of the data behind a cluster's pairs, or None if it has none."""
    end: datetime | None = pc.max(_select_cluster(snapshot, "pairs", cluster)["period_end"]).as_py()
    return end


def rank_model(snapshot: Snapshot, cluster: str) -> Findings:
    """Build the findings of a cluster from its model, without measurements and plan."""
    tables = {name: _select_cluster(snapshot, name, cluster) for name in _TABLES}
    window_metrics = snapshot.learning.get(cluster, {}).get("windows", {})
    knows_calls = bool(window_metrics.get("calls"))
    pairs = join_pair_details(tables)
    findings = build_findings(pairs, _list_workloads(tables), tables["node_causes"], knows_calls=knows_calls)

    notes = list(findings.notes)
    problem, advice = describe_usable_share(snapshot.attribution.get(cluster, {}), below=0.99)
    if problem:
        notes.append(f"{problem.capitalize()}. To raise the share, {advice}.")
    since = pc.min(tables["pairs"]["period_start"]).as_py()
    until = find_data_end(snapshot, cluster)
    nodes = tables["nodes"]["node"].to_pylist()
    metrics = _list_latency_metrics(snapshot, cluster)
    return replace(findings, since=since, until=until, nodes=nodes, notes=notes, latency_metrics=metrics)


def join_pair_details(tables: Mapping[str, pa.Table]) -> pd.DataFrame:
    """Return the pairs for `build_findings`, given a model's pairs, window_pairs, functions and baselines.

    For a pair of functions, an activation loses its baseline duration times the slowdown times its exposure to the
    aggressor, and ``effective_overlaps`` is the sum of these exposures. Two functions that have been separated cost
    nothing now.
    """
    details = to_frame(tables["window_pairs"]).drop(columns="signal", errors="ignore")
    pairs = _for_all_node_types(tables["pairs"])
    pairs = pairs.merge(details, "left", ["victim", "aggressor"])
    is_function = pairs["signal"].isna()
    functions = pairs["victim"].where(is_function)
    profiles = _profile_functions(tables).reindex(functions).set_axis(pairs.index)

    overlaps = pairs["effective_overlaps"]
    last_met = pairs["period_end"].where(is_function & (overlaps > 0))
    is_recent = last_met >= last_met.max() - _SEPARATED_AFTER
    share = pairs["activations"] / profiles["activations"]
    share = share.clip(upper=1.0).where(is_recent)

    length = pairs["period_end"] - pairs["period_start"]
    days = length.dt.total_seconds() / _DAY.total_seconds()
    baseline_s = profiles["baseline_ms"] / 1000
    lost_s = baseline_s * pairs["slowdown"] * overlaps
    daily_cost_s = lost_s / days.where(is_recent & (days > 0))
    return pairs.fillna({"last_met": last_met, "affected_share": share, "latency_cost_s_per_day": daily_cost_s})


def _list_workloads(tables: Mapping[str, pa.Table]) -> pd.DataFrame:
    """Return the assessments. A function is assessed from its activations, even if its pods report no latency."""
    workloads = to_frame(tables["workload_assessments"])
    assessed = workloads[workloads["assessed"]]
    functions = pd.DataFrame({"workload": _profile_functions(tables).index, "assessed": True})
    return pd.concat([assessed, functions, workloads]).drop_duplicates("workload")


def _list_latency_metrics(snapshot: Snapshot, cluster: str) -> dict[str, str]:
    metrics = {}
    for row in iter_rows(_select_cluster(snapshot, "workload_summaries", cluster)):
        if row["latency_source"]:
            metrics[row["workload"]] = row["latency_source"]
        elif row["signal"] == Signal.LATENCY:
            metrics[row["workload"]] = "imported"
    return metrics


def _profile_functions(tables: Mapping[str, pa.Table]) -> pd.DataFrame:
    """Return the `activations` and the baseline duration `baseline_ms` of each function that ran, indexed by name."""
    functions = _for_all_node_types(tables["functions"]).set_index("function")
    functions = functions[functions["activations"] > 0]
    baselines = to_frame(tables["baselines"]).groupby("function")
    fitted = baselines[["baseline_ms", "runs"]].mean().reindex(functions.index)
    baseline_ms = fitted["baseline_ms"].fillna(functions["p50_ms"])
    activations = fitted["runs"].fillna(functions["activations"])  # Like a pair's count, it covers all slices.
    return functions.assign(baseline_ms=baseline_ms, activations=activations)


def _for_all_node_types(table: pa.Table) -> pd.DataFrame:
    rows = to_frame(table)
    return rows[rows["node_type"].fillna("").eq("")]


def _select_cluster(snapshot: Snapshot, name: str, cluster: str) -> pa.Table:
    table = snapshot[name]
    is_selected = pc.equal(table["cluster"].cast(pa.string()), cluster)
    return table.filter(is_selected).drop_columns(["cluster"])
