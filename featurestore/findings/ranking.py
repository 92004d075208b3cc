"""Turn estimates into findings: who slows down whom, and what it costs.

`colocate scan`, its HTML report and the web UI all show the `Findings` that `build_findings` returns.
"""

from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from datetime import UTC, datetime
from typing import Any, Final

import msgspec
import pandas as pd
import pyarrow as pa
import pyarrow.compute as pc

from featurestore.arrow_conversion import to_frame, to_records
from featurestore.finding_records import Cause
from featurestore.findings.pair_plots import PairPlot
from featurestore.findings.records import (
    CpuLimit,
    Findings,
    Neighbours,
    NoisyNeighbour,
    NotAssessed,
    OtherCause,
    OvercommittedNode,
    OwnCause,
    OwnLoad,
    SharedBackend,
    SharedCause,
    SlowNode,
    SlowReplica,
)
from featurestore.schemas import NODE_CAUSES, WINDOW_EXPLANATIONS, describe_usable_share
from featurestore.snapshot import Snapshot, iter_rows
from featurestore.verdicts import PairStatus, Reason, Signal, Verdict
from pipeline.objects.workloads import is_batch

#: Smaller slowdowns on other nodes are not mentioned.
MIN_REMOTE_SLOWDOWN: Final = 0.05
_DAY_S: Final = 86_400.0
#: Two functions count as separated if the model has this much data after their last overlap.
_SEPARATED_AFTER = pd.Timedelta(days=3)

NO_CALLS_NOTE: Final = (
    "No service mesh metrics show which workloads call each other. A workload that waits for a busy callee on its"
    " node looks like that callee's victim, so check whether a victim calls its aggressor before you separate them."
)

RESOURCE_NAMES: Final = {"cpu": "CPU", "network": "network", "disk": "disk"}


def build_findings(
    pairs: pd.DataFrame,
    workloads: pd.DataFrame,
    node_causes: pa.Table,
    *,
    knows_calls: bool = False,
    is_reported: Callable[[str], bool] = lambda workload: True,
) -> Findings:
    """Build the findings from an estimator's tables. The period is left empty.

    Args:
        pairs: The columns of `WINDOW_ESTIMATES`. The signal is null for pairs of functions.
        workloads: The columns of `WORKLOAD_ASSESSMENTS`.
        node_causes: Rows of `NODE_CAUSES`.
        knows_calls: Whether any calls between workloads are known.
        is_reported: Selects the workloads that are reported as victims.
    """
    reported = [name for name in {*workloads["workload"], *pairs["victim"].unique()} if is_reported(name)]
    pairs = pairs[pairs["victim"].isin(reported)]
    workloads = workloads[workloads["workload"].isin(reported)]
    skipped = workloads.loc[~workloads["assessed"], ["workload", "reason"]].fillna("")
    skipped = skipped.sort_values("workload", key=lambda names: names.map(is_batch), kind="stable")
    other_causes = [
        *_list_node_causes(node_causes, is_reported),
        *_list_own_causes(workloads),
        *_list_shared_causes(pairs),
    ]
    knows_calls = knows_calls or bool(pairs["status"].eq(PairStatus.RELATED).any())
    needs_calls = (_is_finding(pairs) & pairs["signal"].eq(Signal.LATENCY)).any()
    return Findings(
        workloads=len(workloads),
        assessed=len(workloads) - len(skipped),
        findings=rank_neighbours(pairs),
        other_causes=sorted(
            other_causes,
            key=lambda each: (-(each.latency_cost_s_per_day or 0), -(each.slowdown or 0), each.subject.victim),
        ),
        neighbours=_group_neighbours(pairs[~pairs["victim"].isin(skipped["workload"])]),
        not_assessed=[NotAssessed(name, code, _explain(code)) for name, code in skipped.itertuples(index=False)],
        notes=[NO_CALLS_NOTE] if needs_calls and not knows_calls else [],
    )


def read_findings(snapshot: Snapshot, cluster: str) -> Findings:
    """Build the findings of a cluster from the model in a snapshot."""
    names = ("pairs", "window_pairs", "workload_assessments", "node_causes", "functions", "baselines", "nodes")
    tables = {name: _select_cluster(snapshot, name, cluster) for name in names}
    pairs = join_pair_details(tables)
    workloads = to_frame(tables["workload_assessments"])
    # A function that has activations is assessed from them, even if its pods report no latency.
    functions = pd.DataFrame({"workload": _profile_functions(tables).index, "assessed": True})
    workloads = pd.concat([workloads[workloads["assessed"]], functions, workloads]).drop_duplicates("workload")
    knows_calls = bool(snapshot.learning.get(cluster, {}).get("windows", {}).get("calls"))
    findings = build_findings(pairs, workloads, tables["node_causes"], knows_calls=knows_calls)
    problem, advice = describe_usable_share(snapshot.attribution.get(cluster, {}), below=0.99)
    return msgspec.structs.replace(
        findings,
        since=pc.min(tables["pairs"]["period_start"]).as_py(),
        nodes=tables["nodes"]["node"].to_pylist(),
        until=pc.max(tables["pairs"]["period_end"]).as_py(),
        notes=[*findings.notes, *([f"{problem.capitalize()}. To raise the share, {advice}."] if problem else [])],
    )


def join_pair_details(tables: Mapping[str, pa.Table]) -> pd.DataFrame:
    """Return the pairs for `build_findings`, given a model's pairs, window_pairs, functions and baselines.

    For a pair of functions, an activation loses its baseline duration times the slowdown times its exposure to the
    aggressor, and ``effective_overlaps`` is the sum of these exposures. Two functions that have been separated cost
    nothing now.
    """
    pairs = to_frame(tables["pairs"])
    details = to_frame(tables["window_pairs"])
    pairs = pairs[pairs["node_type"].fillna("").eq("")]
    pairs = pairs.merge(details.drop(columns="signal", errors="ignore"), "left", ["victim", "aggressor"])
    profiles = _profile_functions(tables).reindex(pairs["victim"].where(pairs["signal"].isna())).set_axis(pairs.index)
    days = (pairs["period_end"] - pairs["period_start"]).dt.total_seconds() / _DAY_S
    lost_s = profiles["baseline_ms"] / 1000 * pairs["slowdown"] * pairs["effective_overlaps"]
    last_met = pairs["period_end"].where(pairs["signal"].isna() & (pairs["effective_overlaps"] > 0))
    is_recent = last_met >= last_met.max() - _SEPARATED_AFTER
    return pairs.fillna(
        {
            "last_met": last_met,
            "affected_share": (pairs["activations"] / profiles["activations"]).clip(upper=1.0).where(is_recent),
            "latency_cost_s_per_day": lost_s / days.where(is_recent & (days > 0)),
        }
    )


def rank_neighbours(pairs: pd.DataFrame) -> list[NoisyNeighbour]:
    """Return the noisy neighbours among the pairs of `build_findings`, in the order of `Findings.findings`."""
    pairs = pairs[_is_finding(pairs)]
    ranked = pairs.assign(is_weak=pairs["signal"].eq(Signal.CPU_PRESSURE)).sort_values(
        ["is_weak", "latency_cost_s_per_day", "slowdown", "victim", "aggressor"],
        ascending=[True, False, False, True, True],
    )
    return [_describe_neighbour(rank, row) for rank, row in enumerate(to_records(ranked), 1)]


def read_plots(snapshot: Snapshot, cluster: str) -> dict[tuple[str, str], PairPlot]:
    """Return the plots that were saved with the cluster's model, by victim and aggressor."""
    return {
        (row["victim"], row["aggressor"]): msgspec.json.decode(row["document"], type=PairPlot)
        for row in iter_rows(_select_cluster(snapshot, "pair_plots", cluster))
    }


def shorten_names(findings: Findings) -> dict[str, str]:
    """Apply `omit_kinds` to all workloads that the findings mention."""
    names = {*(entry.workload for entry in findings.not_assessed), *findings.latency_metrics}
    names |= {usage.workload for usage in findings.cpu_usage}
    for outcome in findings.baseline.outcomes if findings.baseline else ():
        names |= {outcome.victim, outcome.aggressor}
    for finding in findings.all_causes:
        names |= {finding.subject.aggressor, *finding.victims}
        if isinstance(finding, SharedCause):
            names.add(finding.related)
    for group in findings.neighbours:
        names |= {group.victim, *group.workloads}
    if findings.breakdown:
        names |= {findings.breakdown.workload, *(suspect.workload for suspect in findings.breakdown.suspects)}
    return omit_kinds(names)


def omit_kinds(names: set[str]) -> dict[str, str]:
    """Map each workload name to ``namespace/name``, or to itself if it would be ambiguous without its kind."""
    short = {name: "/".join(name.split("/")[::2]) if _kind(name) or is_batch(name) else name for name in names}
    counts = Counter(short.values())
    return {name: short[name] if counts[short[name]] == 1 else name for name in names}


def format_change(slowdown: float | None) -> str:
    """Format a slowdown in whole percent, with its sign: 0.784 becomes "+78 %"."""
    return "-" if slowdown is None else f"{round(100 * slowdown):+,} %"


def format_cores(cores: float) -> str:
    """Format an amount of CPU as a Kubernetes quantity: "250m", "2"."""
    millicores = round(1000 * cores)
    return f"{millicores}m" if millicores % 1000 else str(millicores // 1000)


def _kind(workload: str) -> str:
    """Return the kind in a name such as ``shop/deployment/web``, or "" if it is not a well-known kind."""
    parts = workload.split("/")
    kinds = ("deployment", "statefulset", "daemonset", "cronjob", "job", "replicaset", "pod", "service", "rollout")
    return parts[1] if len(parts) == 3 and parts[1] in kinds else ""


def _explain(code: str) -> str:
    return WINDOW_EXPLANATIONS.get(code, code.replace("_", " "))


def _select_cluster(snapshot: Snapshot, name: str, cluster: str) -> pa.Table:
    table = snapshot[name]
    return table.filter(pc.equal(table["cluster"].cast(pa.string()), cluster)).drop_columns(["cluster"])


def _profile_functions(tables: Mapping[str, pa.Table]) -> pd.DataFrame:
    """Return the `activations` and the baseline duration `baseline_ms` of each function that ran, indexed by name."""
    functions = to_frame(tables["functions"])
    functions = functions[functions["node_type"].fillna("").eq("") & (functions["activations"] > 0)]
    functions = functions.set_index("function")
    fitted = (
        to_frame(tables["baselines"]).groupby("function")[["baseline_ms", "runs"]].mean().reindex(functions.index)
    )
    return functions.assign(
        baseline_ms=fitted["baseline_ms"].fillna(functions["p50_ms"]),
        activations=fitted["runs"].fillna(functions["activations"]),  # Like a pair's count, it covers all slices.
    )


def _is_finding(pairs: pd.DataFrame) -> "pd.Series[bool]":
    return pairs["verdict"] == Verdict.FOUND


def _describe_neighbour(rank: int, row: Mapping[str, Any]) -> NoisyNeighbour:
    return NoisyNeighbour(
        rank=rank,
        signal=row["signal"] or "latency",
        resource=row["resource"] or "",
        remote_slowdown=row["remote_slowdown"] if (row["remote_slowdown"] or 0.0) >= MIN_REMOTE_SLOWDOWN else None,
        **{name: row[name] for name in ("victim", "aggressor", "slowdown", "low", "high", "probability")},
        at_least=bool(row["at_least"]),
        **{name: row[name] for name in ("baseline_latency_s", "slow_request_increase", "last_met")},
        **{name: row[name] for name in ("affected_share", "latency_cost_s_per_day")},
    )


def _list_node_causes(node_causes: pa.Table, is_reported: Callable[[str], bool]) -> Iterator[OtherCause]:
    for row in node_causes.select(NODE_CAUSES.names).to_pylist():
        row["victims"] = list(filter(is_reported, row["victims"]))
        if not row["victims"]:
            continue
        row["periods"] = [(_to_time(start), _to_time(end)) for start, end in row["periods"]]
        match row.pop("cause"):
            case Cause.SLOW_REPLICA:
                yield SlowReplica(victim=row["victims"][0], **row)
            case Cause.SLOW_NODE:
                yield SlowNode(**row)
            case Cause.OVERCOMMITTED_NODE:
                yield OvercommittedNode(**row)


def _to_time(epoch_s: float) -> datetime:
    return datetime.fromtimestamp(epoch_s, UTC)


def _list_own_causes(workloads: pd.DataFrame) -> Iterator[OtherCause]:
    records: dict[str, type[OwnCause]] = {
        "cpu_limit_slowdown": CpuLimit,
        "own_load_slowdown": OwnLoad,
        "shared_backend_slowdown": SharedBackend,
    }
    for column, record in records.items():
        for row in to_records(workloads.dropna(subset=column)):
            yield record(victim=row["workload"], slowdown=row[column])


def _list_shared_causes(pairs: pd.DataFrame) -> Iterator[OtherCause]:
    """Yield the pairs whose latency and usage rise together whether or not they share a node."""
    for row in to_records(pairs[pairs["status"].eq(PairStatus.SHARED_CAUSE)]):
        yield SharedCause(
            victim=row["victim"],
            related=row["aggressor"],
            slowdown=row["remote_slowdown"],
            signal=row["signal"] or "latency",
        )


def _group_neighbours(pairs: pd.DataFrame) -> list[Neighbours]:
    """Group the pairs that shared a node and are not findings by victim, verdict and reason."""
    pairs = pairs[(pairs["activations"] > 0) & pairs["status"].ne(PairStatus.SHARED_CAUSE) & ~_is_finding(pairs)]
    groups = pairs.sort_values("aggressor").groupby(["victim", "reason", "verdict"], as_index=False)
    return [
        Neighbours(victim, Verdict(verdict), Reason(reason), Reason(reason).explanation, aggressors)
        for victim, reason, verdict, aggressors in groups["aggressor"].agg(list).to_numpy()
    ]
