"""Turn a trained model into findings: who slows down whom, what it costs, and what to do about it.

`colocate scan`, its HTML report and the web UI all show the `Findings` that `build_findings` returns. This module
does no input or output.
"""

from collections import Counter
from collections.abc import Collection, Iterator, Mapping
from datetime import datetime
from typing import Any, Final

import msgspec
import pyarrow as pa
import pyarrow.compute as pc

from featurestore.evaluation.pair_plots import PairPlot
from featurestore.schemas import WINDOW_EXPLANATIONS, describe_usable_share
from featurestore.snapshot import Snapshot, iter_rows

Row = Mapping[str, Any]

#: A pair is a finding if its probability of interfering is at least this.
MIN_PROBABILITY: Final = 0.9
#: Below `MIN_PROBABILITY`, a neighbour is suspected from this probability upwards.
_SUSPECTED_FROM: Final = 0.5
#: A neighbour is cleared up to this probability.
_CLEARED_UP_TO: Final = 0.1
#: Smaller slowdowns on other nodes are not mentioned.
MIN_REMOTE_SLOWDOWN: Final = 0.05
_DAY_S: Final = 86_400.0

NO_CALLS_NOTE: Final = (
    "No service mesh metrics show which workloads call each other. A workload that waits for a busy callee on its"
    " node looks like that callee's victim, so check whether a victim calls its aggressor before you separate them."
)

_EXPLANATIONS: Final = {
    "no_effect": "it shared a node with the victim and did not slow it down",
    "likely": "a slowdown is more likely than not, but more history is needed to be sure",
    "inconclusive": "the data neither shows nor rules out a slowdown",
    "too_few_overlaps": "the two rarely ran together",
    "cpu_pressure_only": "it does not raise the victim's CPU pressure, but other harm would only show in latency",
    **WINDOW_EXPLANATIONS,
}

#: Action and advice for each slowdown that a workload causes itself.
_OWN_CAUSES: Final = {
    "cpu_limit": ("raise_cpu_limit", "It is slower while its own CPU limit throttles it. Raise or remove the limit."),
    "own_load": ("add_replicas", "It is slower when its own request rate is high. Add replicas or scale up earlier."),
    "shared_backend": (
        "check_backend",
        "It is slower on all nodes at once. Check the databases and services that it calls. Moving it will not help.",
    ),
}
_SHARED_CAUSE_ADVICE: Final = (
    "It is slower while the other workload is busy on any node, so moving it will not help. Look for a disk, network"
    " link or backend that both use."
)
RESOURCE_NAMES: Final = {"cpu": "CPU", "network": "network", "disk": "disk"}


class Finding(msgspec.Struct, frozen=True, kw_only=True):
    """One reason why a workload is slow. Slowdowns are fractions: 0.25 means 25 % more latency.

    Attributes:
        rank: Position among the noisy neighbours, from 1. None for other causes.
        cause: ``neighbour``, or one of ``cpu_limit``, ``own_load``, ``shared_backend`` and ``shared_cause``,
            for which no neighbour is to blame.
        victim: The workload that is slow.
        aggressor: The noisy neighbour, or "" for other causes.
        slowdown: Slowdown next to one busy pod of the aggressor, or one running activation of a function. For a
            workload's own causes, it is the slowdown in the worst periods.
        low: Lower end of the 90 % interval.
        high: Upper end of the 90 % interval.
        probability: Probability that the slowdown exceeds the minimum effect.
        affected_share: Share of the victim's requests that ran next to the busy aggressor.
        latency_cost_s_per_day: Extra latency, summed over the victim's requests of one day.
        signal: What was measured on the victim: ``latency``, or ``cpu_pressure``, which is weaker evidence.
        resource: The aggressor's usage that explains the slowdown: ``cpu``, ``network``, ``disk`` or "".
        remote_slowdown: Slowdown of the victim's replicas on other nodes, which moving them does not remove.
        related: For the cause ``shared_cause``, the workload whose activity coincides.
        action: Code of the advice: ``anti_affinity``, ``spread_replicas``, ``limit_aggressor``, ``add_node``,
            ``raise_cpu_limit``, ``add_replicas`` or ``check_backend``.
        advice: What to do, in sentences.
    """

    rank: int | None = None
    cause: str
    victim: str
    aggressor: str = ""
    slowdown: float | None
    low: float | None = None
    high: float | None = None
    probability: float | None = None
    affected_share: float | None = None
    latency_cost_s_per_day: float | None = None
    signal: str = "latency"
    resource: str = ""
    remote_slowdown: float | None = None
    related: str = ""
    action: str
    advice: str


class Neighbours(msgspec.Struct, frozen=True):
    """The neighbours of a victim that are not findings and have the same verdict for the same reason.

    The verdict is ``cleared``, ``suspected``, ``related`` (one calls the other) or ``unknown``. `reason` is a code,
    and `explanation` its meaning.
    """

    victim: str
    verdict: str
    reason: str
    explanation: str
    workloads: list[str]


class NotAssessed(msgspec.Struct, frozen=True):
    """A workload that could not be assessed as a victim. It can still be named as an aggressor."""

    workload: str
    reason: str
    explanation: str


class Findings(msgspec.Struct, frozen=True, kw_only=True):
    """Everything that a model says about one cluster.

    Attributes:
        since: Start of the analysed period, or None without data.
        until: End of that period.
        workloads: Number of workloads and functions.
        assessed: Number of those that were assessed as victims.
        findings: The noisy neighbours, by descending latency cost. Those from CPU pressure come last.
        other_causes: Slowdowns that are no neighbour's fault, largest first.
        neighbours: The verdicts on all other pairs that shared a node.
        not_assessed: The workloads that could not be assessed.
        notes: Missing data and limitations, in sentences.
    """

    since: datetime | None = None
    until: datetime | None = None
    workloads: int = 0
    assessed: int = 0
    findings: list[Finding] = []
    other_causes: list[Finding] = []
    neighbours: list[Neighbours] = []
    not_assessed: list[NotAssessed] = []
    notes: list[str] = []

    def count_pairs(self, verdict: str) -> int:
        """Return the number of pairs that have a verdict of `Neighbours`."""
        return sum(len(group.workloads) for group in self.neighbours if group.verdict == verdict)


def build_findings(
    snapshot: Snapshot, cluster: str, *, nodes: int | None = None, namespaces: Collection[str] = ()
) -> Findings:
    """Build the findings of a cluster from the model in a snapshot.

    Args:
        snapshot: Holds the model's tables.
        cluster: The cluster to describe.
        nodes: Number of nodes in the cluster. By default, those in the snapshot are counted.
        namespaces: If any are given, only the workloads in them are reported as victims.
    """
    names = ("pairs", "window_pairs", "workload_assessments", "functions", "base_times")
    tables = {name: _select_cluster(snapshot, name, cluster) for name in names}
    if namespaces:
        for name, column in (("pairs", "victim"), ("workload_assessments", "workload"), ("functions", "function")):
            namespace = pc.list_element(pc.split_pattern(tables[name][column], "/"), 0)
            tables[name] = tables[name].filter(pc.is_in(namespace, pa.array(list(namespaces))))
    if nodes is None:
        nodes = _select_cluster(snapshot, "nodes", cluster).num_rows
    pairs = _join_pairs(tables)
    assessments = list(iter_rows(tables["workload_assessments"]))
    functions = set(_function_profiles(tables)) - {row["workload"] for row in assessments if row["assessed"]}
    not_assessed = [
        NotAssessed(row["workload"], row["reason"] or "", _explain(row["reason"] or ""))
        for row in assessments
        if not row["assessed"] and row["workload"] not in functions
    ]
    findings = _rank(pairs, tables, single_node=nodes == 1)
    other_causes = [*_own_causes(assessments), *_shared_causes(pairs)]
    neighbours = _group_neighbours(pairs, {entry.workload for entry in not_assessed})
    n_workloads = len(functions | {row["workload"] for row in assessments})
    calls_known = bool(snapshot.learning.get(cluster, {}).get("windows", {}).get("calls")) or any(
        group.verdict == "related" for group in neighbours
    )
    needs_calls = any(finding.signal == "latency" and finding.victim not in functions for finding in findings)
    return Findings(
        since=pc.min(pairs["window_start"]).as_py(),
        until=pc.max(pairs["window_end"]).as_py(),
        workloads=n_workloads,
        assessed=n_workloads - len(not_assessed),
        findings=findings,
        other_causes=sorted(other_causes, key=lambda finding: (-(finding.slowdown or 0.0), finding.victim)),
        neighbours=neighbours,
        not_assessed=not_assessed,
        notes=[
            *([NO_CALLS_NOTE] if needs_calls and not calls_known else []),
            *_describe_attribution(snapshot, cluster),
        ],
    )


def rank_neighbours(tables: Mapping[str, pa.Table]) -> list[Finding]:
    """Return only the noisy neighbours, given a model's pairs, window_pairs, functions and base_times."""
    return _rank(_join_pairs(tables), tables, single_node=False)


def read_plots(snapshot: Snapshot, cluster: str) -> dict[tuple[str, str], PairPlot]:
    """Return the plots that were saved with the cluster's model, by victim and aggressor."""
    return {
        (row["victim"], row["aggressor"]): msgspec.json.decode(row["document"], type=PairPlot)
        for row in iter_rows(_select_cluster(snapshot, "pair_plots", cluster))
    }


def shorten_names(findings: Findings) -> dict[str, str]:
    """Apply `omit_kinds` to all workloads that the findings mention."""
    names = {entry.workload for entry in findings.not_assessed}
    for finding in (*findings.findings, *findings.other_causes):
        names |= {finding.victim, finding.aggressor, finding.related}
    for group in findings.neighbours:
        names |= {group.victim, *group.workloads}
    return omit_kinds(names)


def omit_kinds(names: set[str]) -> dict[str, str]:
    """Map each workload name to ``namespace/name``, or to itself if it would be ambiguous without its kind."""
    short = {name: "/".join(name.split("/")[::2]) if _kind(name) else name for name in names}
    counts = Counter(short.values())
    return {name: short[name] if counts[short[name]] == 1 else name for name in names}


def format_change(slowdown: float | None) -> str:
    """Format a slowdown in whole percent, with its sign: 0.784 becomes "+78 %"."""
    return "-" if slowdown is None else f"{round(100 * slowdown):+,} %"


def _kind(workload: str) -> str:
    """Return the kind in a name such as ``shop/deployment/web``, or "" if it is not a well-known kind."""
    parts = workload.split("/")
    kinds = ("deployment", "statefulset", "daemonset", "cronjob", "job", "replicaset", "pod", "service", "rollout")
    return parts[1] if len(parts) == 3 and parts[1] in kinds else ""


def _explain(code: str) -> str:
    return _EXPLANATIONS.get(code, code.replace("_", " "))


def _select_cluster(snapshot: Snapshot, name: str, cluster: str) -> pa.Table:
    """Return a cluster's rows of a snapshot table, with dictionary columns decoded."""
    table = snapshot[name]
    table = table.filter(pc.equal(table["cluster"].cast(pa.string()), cluster)).drop_columns(["cluster"])
    fields = [field.with_type(pa.string()) if pa.types.is_dictionary(field.type) else field for field in table.schema]
    return table.cast(pa.schema(fields))


def _join_pairs(tables: Mapping[str, pa.Table]) -> pa.Table:
    """Return the estimates over all node types, with the window estimator's details where there are any."""
    pairs = tables["pairs"].filter(pc.equal(pc.fill_null(tables["pairs"]["node_type"], ""), ""))
    keys, details = (
        ["victim", "aggressor"],
        ["resource", "affected_share", "latency_cost_s_per_day", "remote_slowdown"],
    )
    return pairs.join(
        tables["window_pairs"].select([*keys, *details, "note"]), keys, join_type="left outer", use_threads=False
    )


def _function_profiles(tables: Mapping[str, pa.Table]) -> dict[str, Row]:
    rows = iter_rows(tables["functions"], ("function", "node_type", "activations", "p50_ms"))
    return {row["function"]: row for row in rows if not row["node_type"] and row["activations"]}


def _is_finding(pairs: pa.Table) -> pa.ChunkedArray:
    certain = pc.and_(pc.greater_equal(pairs["probability"], MIN_PROBABILITY), pc.is_finite(pairs["slowdown"]))
    return pc.fill_null(pc.and_(pc.equal(pairs["status"], "observed"), certain), False)


def _rank(pairs: pa.Table, tables: Mapping[str, pa.Table], *, single_node: bool) -> list[Finding]:
    profiles = _function_profiles(tables)
    baselines = tables["base_times"].group_by("function", use_threads=False).aggregate([("base_ms", "mean")])
    base_ms = {row["function"]: row["base_ms_mean"] for row in iter_rows(baselines)}
    rows = list(iter_rows(pairs.filter(_is_finding(pairs))))
    for row in rows:
        if not row["signal"] and row["victim"] in profiles:
            row |= _activation_cost(row, profiles[row["victim"]], base_ms.get(row["victim"]))
    rows.sort(
        key=lambda row: (
            row["signal"] == "cpu_pressure",
            -(row["latency_cost_s_per_day"] or 0.0),
            -row["slowdown"],
            row["victim"],
            row["aggressor"],
        )
    )
    return [_describe_neighbour(rank, row, single_node) for rank, row in enumerate(rows, 1)]


def _activation_cost(pair: Row, profile: Row, base_ms: float | None) -> dict[str, float]:
    """Compute the affected share and the cost of a pair of functions.

    An activation loses its baseline duration times the slowdown times its exposure to the aggressor, and
    ``effective_overlaps`` is the sum of these exposures.
    """
    cost = {"affected_share": min(1.0, (pair["activations"] or 0) / profile["activations"])}
    duration_ms = base_ms or profile["p50_ms"]
    if duration_ms and pair["window_start"] and pair["window_end"] and pair["window_end"] > pair["window_start"]:
        days = (pair["window_end"] - pair["window_start"]).total_seconds() / _DAY_S
        cost["latency_cost_s_per_day"] = duration_ms / 1000 * pair["slowdown"] * pair["effective_overlaps"] / days
    return cost


def _describe_neighbour(rank: int, row: Row, single_node: bool) -> Finding:
    victim, aggressor, resource = row["victim"], row["aggressor"], row["resource"] or ""
    usage = f"{RESOURCE_NAMES.get(resource, 'resource')} usage"
    if single_node:
        action, advice = "add_node", f"There is only one node. Add another, or limit the aggressor's {usage}."
    elif victim == aggressor:
        action, advice = "spread_replicas", "Its replicas slow each other down. Spread them with pod anti-affinity."
    elif "daemonset" in (_kind(victim), _kind(aggressor)):
        action, advice = "limit_aggressor", f"A DaemonSet runs on every node, so limit the aggressor's {usage}."
    else:
        action, advice = "anti_affinity", "Keep the two on different nodes with pod anti-affinity."
    remote = row["remote_slowdown"] if (row["remote_slowdown"] or 0.0) >= MIN_REMOTE_SLOWDOWN else None
    if remote is not None:
        advice += (
            f" Replicas on other nodes also slow down, by {format_change(remote)}. Moving pods will not remove that"
            " part: look for a disk, network link or backend that the nodes share."
        )
    if row["signal"] == "cpu_pressure":
        advice += " This is weaker evidence: the victim has no latency metric, so its CPU pressure was used."
    return Finding(
        rank=rank,
        cause="neighbour",
        signal=row["signal"] or "latency",
        resource=resource,
        remote_slowdown=remote,
        action=action,
        advice=advice,
        **{name: row[name] for name in ("victim", "aggressor", "slowdown", "low", "high", "probability")},
        **{name: row[name] for name in ("affected_share", "latency_cost_s_per_day")},
    )


def _own_causes(assessments: list[dict[str, Any]]) -> Iterator[Finding]:
    for row in assessments:
        for cause, (action, advice) in _OWN_CAUSES.items():
            if (slowdown := row[f"{cause}_slowdown"]) is not None:
                yield Finding(
                    cause=cause,
                    victim=row["workload"],
                    slowdown=slowdown,
                    signal=row["signal"] or "latency",
                    action=action,
                    advice=advice,
                )


def _shared_causes(pairs: pa.Table) -> Iterator[Finding]:
    """Yield the pairs whose latency and usage rise together whether or not they share a node."""
    for row in iter_rows(pairs.filter(pc.equal(pairs["status"], "shared_cause"))):
        yield Finding(
            cause="shared_cause",
            victim=row["victim"],
            related=row["aggressor"],
            slowdown=row["remote_slowdown"],
            signal=row["signal"] or "latency",
            action="check_backend",
            advice=_SHARED_CAUSE_ADVICE,
        )


def _group_neighbours(pairs: pa.Table, not_assessed: set[str]) -> list[Neighbours]:
    """Group the pairs that shared a node and are not findings by victim, verdict and reason."""
    shared = pc.and_(
        pc.fill_null(pc.greater(pairs["activations"], 0), False), pc.not_equal(pairs["status"], "shared_cause")
    )
    pairs = pairs.filter(pc.and_not(shared, _is_finding(pairs)))
    probability = pc.if_else(pc.equal(pairs["status"], "observed"), pairs["probability"], None)
    harmless = pc.less_equal(probability, _CLEARED_UP_TO)
    cases = {  # The first case that holds is the reason.
        "calls": pc.equal(pairs["status"], "related"),
        "cpu_pressure_only": pc.and_(harmless, pc.equal(pairs["signal"], "cpu_pressure")),
        "no_effect": harmless,
        "likely": pc.greater_equal(probability, _SUSPECTED_FROM),
        "inconclusive": pc.is_valid(probability),
    }
    reason = pc.if_else(pc.fill_null(pc.not_equal(pairs["note"], ""), False), pairs["note"], "too_few_overlaps")
    for code, holds in reversed(cases.items()):
        reason = pc.if_else(pc.fill_null(holds, False), code, reason)
    groups = (
        pairs.select(["victim", "aggressor"])
        .append_column("reason", reason)
        .sort_by([("victim", "ascending"), ("aggressor", "ascending")])
        .group_by(["victim", "reason"], use_threads=False)
        .aggregate([("aggressor", "list")])
        .sort_by([("victim", "ascending"), ("reason", "ascending")])
    )
    verdicts = {"no_effect": "cleared", "likely": "suspected", "calls": "related"}
    return [
        Neighbours(
            row["victim"],
            verdicts.get(row["reason"], "unknown"),
            row["reason"],
            _explain(row["reason"]),
            row["aggressor_list"],
        )
        for row in iter_rows(groups)
        if row["victim"] not in not_assessed
    ]


def _describe_attribution(snapshot: Snapshot, cluster: str) -> list[str]:
    problem, advice = describe_usable_share(snapshot.attribution.get(cluster, {}), below=0.99)
    return [f"{problem.capitalize()}. To raise the share, {advice}."] if problem else []
