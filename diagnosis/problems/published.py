"""Read the findings, the plan and the plots of a model from the snapshot.

The service saves the findings with their states and their plan as one document. It leaves out the verdicts on other
neighbours, whose number grows with the square of the workloads, and which the pair table already holds.
"""

import dataclasses
from collections.abc import Mapping
from datetime import UTC, datetime, timedelta
from typing import Final

import msgspec
import pandas as pd
import pyarrow as pa
import pyarrow.compute as pc
from msgspec.structs import replace

from diagnosis.findings.harm import add_harm
from diagnosis.findings.joining import join_statuses
from diagnosis.findings.pair_plots import PairPlot
from diagnosis.findings.ranking import Evidence, build_findings, group_neighbours, rank_findings
from diagnosis.findings.status import Case, decide_statuses
from diagnosis.harm.course import read_courses
from diagnosis.harm.impact import rate_harm
from diagnosis.harm.loss_rows import filter_loss, select_certain, select_loss
from diagnosis.incidents.history.occurrences import drop_repeated_plots, select_period
from diagnosis.problems.grouping import add_problems
from featurestore.arrow_conversion import to_frame
from featurestore.numeric.minutes import MinuteIndex
from featurestore.records.findings import Findings
from featurestore.records.hourly_loss import DAY, SERVICES, Remainder, floor_hour
from featurestore.records.incidents import Incident
from featurestore.records.sampling import describe_sampling
from featurestore.records.verdicts import Signal
from featurestore.schemas import describe_usable_share
from featurestore.snapshot import Snapshot, iter_rows, read_subjects
from pipeline.formats import capitalize
from pipeline.records import Period

NO_PLAN_NOTE: Final = "This model has no plan. Run colocate learn, which makes one or logs why it cannot."

#: Two functions count as separated if the model has this much data after their last overlap.
_SEPARATED_AFTER: Final = 3 * DAY
_TABLES: Final = (
    "pairs",
    "window_pairs",
    "workload_assessments",
    "workload_summaries",
    "node_causes",
    "functions",
    "baselines",
    "subjects",
)


def read_findings(
    snapshot: Snapshot, cluster: str, period: Period | None = None, *, with_neighbours: bool = True
) -> Findings:
    """Return a cluster's findings with their states and their plan, or with a note if that is missing.

    Args:
        snapshot: The snapshot.
        cluster: The cluster's name.
        period: The period whose loss is reported. By default it is that of `find_recent_period`.
        with_neighbours: Whether to fill in `neighbours`, which takes a pass over the whole pair table.
    """
    period = period or find_recent_period(snapshot, cluster)
    findings = read_assessed(snapshot, cluster, period, with_neighbours=with_neighbours)
    return add_problems(add_harm(findings, read_loss(snapshot, cluster, period), period) if period else findings)


def read_assessed(snapshot: Snapshot, cluster: str, period: Period | None, *, with_neighbours: bool) -> Findings:
    """Like `read_findings`, with the harm of the last assessment. Only the incidents are the period's."""
    findings = read_plan(snapshot, cluster)
    if findings is None:
        findings = rank_model(snapshot, cluster)
        if findings.all_causes:
            findings = replace(findings, notes=[NO_PLAN_NOTE, *findings.notes])
    elif with_neighbours:
        tables = _select_tables(snapshot, cluster)
        subjects = [finding.subject for finding in findings.findings]
        neighbours = group_neighbours(_for_all_node_types(tables["pairs"]), _list_workloads(tables), subjects)
        findings = replace(findings, neighbours=neighbours)
    if period is None:
        return findings
    incidents = [each for each in read_incidents(snapshot, cluster, period.since) if each.start <= period.until]
    return replace(findings, incidents=drop_repeated_plots(incidents))


def read_incidents(snapshot: Snapshot, cluster: str, since: datetime | None = None) -> list[Incident]:
    """Return a cluster's incidents with their plots, in time order, optionally from a time on."""
    rows = _select_cluster(snapshot, "incidents", cluster)
    if since:
        rows = rows.filter(pc.field("last_seen") >= since)
    incidents = [msgspec.json.decode(document, type=Incident) for document in rows["document"].to_pylist()]
    return select_period(incidents, since) if since else incidents


def read_loss(snapshot: Snapshot, cluster: str, period: Period) -> pa.Table:
    """Apply `select_loss` to a cluster's hourly loss."""
    rows = select_loss(snapshot["hourly_loss"], period)
    return filter_loss(rows, pc.is_in(rows["cluster"], pa.array([cluster]))).drop_columns(["cluster"])


def find_recent_period(snapshot: Snapshot, cluster: str, length: timedelta = DAY) -> Period | None:
    """Return the end of a cluster's data, from a full hour on or from its start, or None if it has no data."""
    loss = snapshot["hourly_loss"].select(["cluster", "hour", "last_seen"]).filter(pc.field("cluster") == cluster)
    incidents = _select_cluster(snapshot, "incidents", cluster)
    data_end = find_data_end(snapshot, cluster)
    if measured_end := _find_measured_end(snapshot, cluster):  # Collections measure the time since the last fit.
        is_later = data_end is None or measured_end > data_end + timedelta(minutes=1)
        data_end = measured_end if is_later else data_end
    last_loss, last_incident = (pc.max(rows["last_seen"]).as_py() for rows in (loss, incidents))
    if data_end and last_loss and last_loss < data_end + timedelta(minutes=1):
        last_loss = min(last_loss, data_end)  # The loss is dated by the end of its minute.
    last_harm = max(filter(None, (last_loss, last_incident)), default=None)
    if last_harm and last_harm == last_incident:
        last_harm += timedelta(seconds=1)  # A period excludes its end, and a kill has no duration.
    end = data_end or last_harm
    if end is None:
        return None
    start = pc.min(_select_cluster(snapshot, "pairs", cluster)["period_start"]).as_py()
    first_hour = pc.min(loss["hour"]).as_py()
    if start is None or (first_hour and first_hour < floor_hour(start)):
        start = first_hour or end - length
    # An incident can be newer than the model.
    return Period(max(floor_hour(end - length), start), max(end, last_harm or end))


def _find_measured_end(snapshot: Snapshot, cluster: str) -> datetime | None:
    """Return the end of the last minute in which any traffic was measured."""
    is_traffic = (pc.field("cluster") == cluster) & (pc.field("cause") == Remainder.TRAFFIC.value)
    rows = snapshot["hourly_loss"].select(["cluster", "cause", "source", "hour", "hours", "minutes", "last_seen"])
    rows = rows.filter(is_traffic & (pc.field("source") == SERVICES))
    if not len(rows):
        return None
    minutes = MinuteIndex(rows.filter(pc.field("hour") == pc.max(rows["hour"]))).spread().minute
    return datetime.fromtimestamp(60 * (int(minutes.max()) + 1), UTC)


def encode_plan(findings: Findings) -> str:
    """Return the document that `read_plan` reads."""
    report = replace(findings, neighbours=[], incidents=[], baseline=None, chosen_fixes=[], changes=[], settings={})
    return msgspec.json.encode(report).decode()


def read_plan(snapshot: Snapshot, cluster: str) -> Findings | None:
    """Apply `decode_plan` to the cluster's document, if it has one."""
    documents = _select_cluster(snapshot, "plans", cluster)["document"].to_pylist()
    return decode_plan(documents[0]) if documents else None


def decode_plan(document: str | bytes) -> Findings | None:
    """Return the saved findings without their `neighbours`, or None if this version cannot read them."""
    try:
        return msgspec.json.decode(document, type=Findings)
    except msgspec.ValidationError:
        return None


def read_plots(snapshot: Snapshot, cluster: str, victim: str = "") -> dict[tuple[str, str], PairPlot]:
    """Return the plots that were saved with the cluster's model, by victim and aggressor."""
    plots = {}
    rows = _select_cluster(snapshot, "pair_plots", cluster)
    for row in iter_rows(rows.filter(pc.field("victim") == victim) if victim else rows):
        plots[row["victim"], row["aggressor"]] = msgspec.json.decode(row["document"], type=PairPlot)
    return plots


def list_functions(snapshot: Snapshot, cluster: str) -> set[str]:
    """Return the functions of a cluster that have no workload, including former ones that the model remembers."""
    profiled = _select_cluster(snapshot, "functions", cluster)["function"]
    pairs = _select_cluster(snapshot, "pairs", cluster)
    victims = pairs["victim"].filter(pairs["signal"].is_null())
    return {*profiled.to_pylist(), *victims.unique().to_pylist()} - read_subjects(snapshot, cluster).workloads


def find_data_end(snapshot: Snapshot, cluster: str) -> datetime | None:
    """Return the end of the data behind a cluster's pairs, or None if it has none."""
    end: datetime | None = pc.max(_select_cluster(snapshot, "pairs", cluster)["period_end"]).as_py()
    return end


def read_evidence(snapshot: Snapshot, cluster: str, length: timedelta = DAY) -> Evidence:
    """Return what a snapshot holds about a cluster, for a report on the last `length` of its data."""
    tables = _select_tables(snapshot, cluster)
    problem, advice = describe_usable_share(snapshot.attribution.get(cluster, {}), below=0.99)
    notes = [f"{problem.capitalize()}. To raise the share, {advice}."] if problem else []
    notes += [
        f"{capitalize(each)}." for each in describe_sampling(snapshot.learning.get(cluster, {}).get("sampling", {}))
    ]
    return Evidence(
        pairs=_join_pair_details(tables),
        workloads=_list_workloads(tables),
        node_causes=tables["node_causes"],
        loss=_select_cluster(snapshot, "hourly_loss", cluster),
        period=find_recent_period(snapshot, cluster, length),
        incidents=read_incidents(snapshot, cluster),
        knows_calls=bool(snapshot.learning.get(cluster, {}).get("windows", {}).get("calls")),
        capacity=snapshot.learning.get(cluster, {}).get("capacity", {}),
        latency_metrics=_list_latency_metrics(snapshot, cluster),
        nodes=_select_cluster(snapshot, "nodes", cluster)["node"].to_pylist(),
        notes=notes,
    )


def rank_model(snapshot: Snapshot, cluster: str) -> Findings:
    """Build a cluster's findings from a snapshot that has none saved. They know no changes, and have no plan."""
    return judge_evidence(read_evidence(snapshot, cluster))


def judge_evidence(evidence: Evidence) -> Findings:
    """Apply `build_findings`, and give the findings the status that follows from their loss alone."""
    evidence = dataclasses.replace(evidence, loss=select_certain(evidence.loss))
    findings = build_findings(evidence)
    causes = findings.all_causes
    courses = read_courses(causes, evidence.loss, evidence.incidents, evidence.period)
    loss = select_loss(evidence.loss, evidence.period) if evidence.period else evidence.loss
    ratings = rate_harm(causes, loss, proofs={})
    cases = [Case(finding=each, course=courses[each.id], rating=ratings[each.id]) for each in causes]
    return rank_findings(findings.with_causes(join_statuses(cases, decide_statuses(cases))))


def _join_pair_details(tables: Mapping[str, pa.Table]) -> pd.DataFrame:
    """Return the pairs for `build_findings`, given a model's pairs, window_pairs, functions and baselines."""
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
    return pairs.fillna({"last_met": last_met, "affected_share": share})


def _list_workloads(tables: Mapping[str, pa.Table]) -> pd.DataFrame:
    """Return the assessments. A function is assessed from its activations, even if its pods report no latency."""
    workloads = to_frame(tables["workload_assessments"])
    assessed = workloads[workloads["assessed"]]
    summaries = to_frame(tables["workload_summaries"].select(["workload", "assessed", "reason", "signal"]))
    functions = _profile_functions(tables).index.difference(pd.Index(tables["subjects"]["function"].to_pylist()))
    has_runs = summaries["workload"].isin(tables["subjects"]["workload"].to_pylist())
    functions = functions.union(pd.Index(summaries["workload"][has_runs & summaries.pop("signal").eq("activations")]))
    unfitted = summaries[summaries["workload"].isin(functions) & summaries["assessed"].eq(False)].assign(
        assessed=False
    )
    fitted = pd.DataFrame({"workload": functions.difference(pd.Index(unfitted["workload"])), "assessed": True})
    return pd.concat([assessed, fitted, unfitted, workloads]).drop_duplicates("workload")


def _list_latency_metrics(snapshot: Snapshot, cluster: str) -> dict[str, str]:
    metrics = {}
    for row in iter_rows(_select_cluster(snapshot, "workload_summaries", cluster)):
        if row["latency_source"]:
            metrics[row["workload"]] = row["latency_source"]
        elif row["signal"] == Signal.LATENCY:
            metrics[row["workload"]] = "imported"
    return metrics


def _profile_functions(tables: Mapping[str, pa.Table]) -> pd.DataFrame:
    """Return the `activations` of each function that ran, indexed by name."""
    functions = _for_all_node_types(tables["functions"]).set_index("function")
    functions = functions[functions["activations"] > 0]
    baselines = to_frame(tables["baselines"]).groupby("function")
    fitted = baselines[["runs"]].mean().reindex(functions.index)
    activations = fitted["runs"].fillna(functions["activations"])  # Like a pair's count, it covers all slices.
    return functions.assign(activations=activations)


def _for_all_node_types(table: pa.Table) -> pd.DataFrame:
    return to_frame(table.filter(pc.equal(pc.fill_null(table["node_type"].cast(pa.string()), ""), "")))


def _select_tables(snapshot: Snapshot, cluster: str) -> dict[str, pa.Table]:
    return {name: _select_cluster(snapshot, name, cluster) for name in _TABLES}


def _select_cluster(snapshot: Snapshot, name: str, cluster: str) -> pa.Table:
    table = snapshot[name]
    is_selected = pc.equal(table["cluster"].cast(pa.string()), cluster)
    return table.filter(is_selected).drop_columns(["cluster"])
