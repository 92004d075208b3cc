"""Turn estimates into findings: who slows down whom, and what it costs.

`colocate scan`, its HTML report and the web UI all show the `Findings` that `build_findings` returns.
"""

from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from datetime import UTC, datetime
from typing import Any, Final

import msgspec
import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.compute as pc

from featurestore.arrow_conversion import to_frame, to_records
from featurestore.finding_records import Action, Breakdown, Comparison, Contention, CpuUsage, Reference
from featurestore.findings.pair_plots import PairPlot
from featurestore.schemas import NODE_CAUSES, WINDOW_EXPLANATIONS, WINDOW_MIN_EFFECT, describe_usable_share
from featurestore.snapshot import Snapshot, iter_rows
from pipeline.objects.workloads import is_batch

#: A pair is a finding if its probability of interfering is at least this.
MIN_PROBABILITY: Final = 0.9
#: Below `MIN_PROBABILITY`, a neighbour is suspected from this probability upwards.
_SUSPECTED_FROM: Final = 0.5
#: A neighbour is cleared up to this probability.
_CLEARED_UP_TO: Final = 0.1
#: Smaller slowdowns on other nodes are not mentioned.
MIN_REMOTE_SLOWDOWN: Final = 0.05
_DAY_S: Final = 86_400.0
#: Two functions count as separated if the model has this much data after their last overlap.
_SEPARATED_AFTER = pd.Timedelta(days=3)

NO_CALLS_NOTE: Final = (
    "No service mesh metrics show which workloads call each other. A workload that waits for a busy callee on its"
    " node looks like that callee's victim, so check whether a victim calls its aggressor before you separate them."
)

_EXPLANATIONS: Final = {
    "no_effect": "a rise of the mean latency by more than 5 % is ruled out",
    "likely": "a slowdown is more likely than not, but the evidence could be a coincidence",
    "inconclusive": "the data neither shows nor rules out a slowdown",
    "too_few_overlaps": "the two rarely ran together",
    "cpu_pressure_only": "it does not raise the victim's CPU pressure, but other harm would only show in latency",
    **WINDOW_EXPLANATIONS,
}

#: The slowdowns that a workload causes itself.
OWN_CAUSES: Final = ("cpu_limit", "own_load", "shared_backend")
RESOURCE_NAMES: Final = {"cpu": "CPU", "network": "network", "disk": "disk"}


class Finding(msgspec.Struct, frozen=True, kw_only=True):
    """One reason why a workload is slow. Slowdowns are fractions: 0.25 means 25 % more latency.

    Attributes:
        rank: Position among the noisy neighbours, from 1. None for other causes.
        cause: ``neighbour``, or one for which no neighbour is to blame: ``slow_node``, ``overcommitted_node``,
            ``slow_replica``, ``cpu_limit``, ``own_load``, ``shared_backend`` or ``shared_cause``.
        victim: The workload that is slow, or "" for a node, which has `victims`.
        aggressor: The noisy neighbour, or "" for other causes.
        slowdown: Slowdown next to one busy pod of the aggressor, or one running activation of a function. For a
            workload's own causes, it is the slowdown in the worst periods, and for a node the mean in its `periods`.
        at_least: Whether the aggressor's bursts are too short for the windows, so that the true slowdown is larger.
        low: Lower end of the 90 % interval.
        high: Upper end of the 90 % interval.
        probability: Probability that the slowdown exceeds the minimum effect.
        baseline_latency_s: The mean latency of the affected replicas without their noisy neighbours.
        slow_request_increase: Like `slowdown`, for the share of slow requests. None without a histogram.
        affected_share: Share of the victim's requests that ran next to the busy aggressor.
        latency_cost_s_per_day: Extra latency, summed over the victim's requests of one day.
        last_met: When the two last shared a node; for functions, the end of that slice of time. A finding remains
            after they have been separated.
        signal: What was measured on the victim: ``latency``, or ``cpu_pressure``, which is weaker evidence.
        resource: The aggressor's usage that explains the slowdown: ``cpu``, ``network``, ``disk`` or "".
        remote_slowdown: Slowdown of the victim's replicas on other nodes, which moving them does not remove.
        related: For the cause ``shared_cause``, the workload whose activity coincides.
        node: For the causes of a node or replica, its name.
        victims: The workloads that a node slowed down.
        periods: Start and end of each time in which it did.
        detail: What is different about the node, as a phrase.
        underrequested: The workloads that exceeded their CPU requests most on an overcommitted node.
        contention: How the aggressor slows the victim down. Only a scan has it.
        reference: The measurements with which ``scan --baseline`` compares.
    """

    rank: int | None = None
    cause: str
    victim: str
    aggressor: str = ""
    slowdown: float | None
    at_least: bool = False
    low: float | None = None
    high: float | None = None
    probability: float | None = None
    baseline_latency_s: float | None = None
    slow_request_increase: float | None = None
    affected_share: float | None = None
    latency_cost_s_per_day: float | None = None
    last_met: datetime | None = None
    signal: str = "latency"
    resource: str = ""
    remote_slowdown: float | None = None
    related: str = ""
    node: str = ""
    victims: list[str] = []
    periods: list[tuple[datetime, datetime]] = []
    detail: str = ""
    underrequested: list[str] = []
    contention: Contention | None = None
    reference: Reference | None = None

    @property
    def is_tail_only(self) -> bool:
        """Whether the aggressor adds slow requests but hardly changes the mean latency."""
        return (self.slowdown or 0.0) < WINDOW_MIN_EFFECT and (self.slow_request_increase or 0.0) > 0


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
    """A workload that could not be assessed as a victim. It can still be named as an aggressor.

    `candidates` are timers that it exposes, but that were not recognised as the latency of its requests.
    """

    workload: str
    reason: str
    explanation: str
    candidates: list[str] = []


class Coverage(msgspec.Struct, frozen=True):
    """How much of a cluster was assessed.

    Attributes:
        services: Number of workloads that have a latency metric or keep running.
        assessed_services: Number of those that were assessed by their latency.
        request_share: Their share of the requests that any metric counted, or None if there were none.
        next_step: What would raise the number of assessed services most, or "". If nothing was found in a history
            that is too short, it says that first.
    """

    services: int
    assessed_services: int
    request_share: float | None
    next_step: str


class Findings(msgspec.Struct, frozen=True, kw_only=True):
    """Everything that a model says about one cluster.

    Attributes:
        since: Start of the analysed period, or None without data.
        until: End of that period.
        workloads: Number of workloads and functions.
        assessed: Number of those that were assessed as victims.
        coverage: The same for services and requests. Only a scan has it.
        plan: What to do, by descending gain. `rules.remedies.plan` adds it.
        baseline: The answer to ``scan --baseline``.
        findings: The noisy neighbours, by descending latency cost. Those from CPU pressure come last.
        other_causes: Slowdowns that are no neighbour's fault: those of nodes by their cost, then the largest first.
        cpu_usage: Usage, request and limit of the workloads that are involved in any of these. Only a scan has it.
        neighbours: The verdicts on all other pairs that shared a node.
        not_assessed: The workloads that could not be assessed, services first.
        latency_metrics: The metric that a scan used for each workload.
        notes: Missing data and limitations, in sentences.
        breakdown: The answer to ``scan --workload``.
        source: The Prometheus server that a scan read, without credentials.
        nodes: The nodes at the end of the period, if they are known.
    """

    since: datetime | None = None
    until: datetime | None = None
    workloads: int = 0
    assessed: int = 0
    coverage: Coverage | None = None
    plan: list[Action] = []
    baseline: Comparison | None = None
    findings: list[Finding] = []
    other_causes: list[Finding] = []
    cpu_usage: list[CpuUsage] = []
    neighbours: list[Neighbours] = []
    not_assessed: list[NotAssessed] = []
    latency_metrics: dict[str, str] = {}
    notes: list[str] = []
    breakdown: Breakdown | None = None
    source: str = ""
    nodes: list[str] = []

    def count_pairs(self, verdict: str) -> int:
        """Return the number of pairs that have a verdict of `Neighbours`."""
        return sum(len(group.workloads) for group in self.neighbours if group.verdict == verdict)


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
    knows_calls = knows_calls or bool(pairs["status"].eq("related").any())
    needs_calls = (_is_finding(pairs) & pairs["signal"].eq("latency")).any()
    return Findings(
        workloads=len(workloads),
        assessed=len(workloads) - len(skipped),
        findings=rank_neighbours(pairs),
        other_causes=sorted(
            other_causes, key=lambda each: (-(each.latency_cost_s_per_day or 0), -(each.slowdown or 0), each.victim)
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


def rank_neighbours(pairs: pd.DataFrame) -> list[Finding]:
    """Return the noisy neighbours among the pairs of `build_findings`, in the order of `Findings.findings`."""
    pairs = pairs[_is_finding(pairs)]
    ranked = pairs.assign(is_weak=pairs["signal"].eq("cpu_pressure")).sort_values(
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
    for finding in (*findings.findings, *findings.other_causes):
        names |= {finding.victim, finding.aggressor, finding.related, *finding.victims}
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
    return _EXPLANATIONS.get(code, code.replace("_", " "))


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
    return pairs["status"].eq("observed") & (pairs["probability"] >= MIN_PROBABILITY) & pairs["slowdown"].notna()


def _describe_neighbour(rank: int, row: Mapping[str, Any]) -> Finding:
    return Finding(
        rank=rank,
        cause="neighbour",
        signal=row["signal"] or "latency",
        resource=row["resource"] or "",
        remote_slowdown=row["remote_slowdown"] if (row["remote_slowdown"] or 0.0) >= MIN_REMOTE_SLOWDOWN else None,
        **{name: row[name] for name in ("victim", "aggressor", "slowdown", "low", "high", "probability")},
        at_least=bool(row["at_least"]),
        **{name: row[name] for name in ("baseline_latency_s", "slow_request_increase", "last_met")},
        **{name: row[name] for name in ("affected_share", "latency_cost_s_per_day")},
    )


def _list_node_causes(node_causes: pa.Table, is_reported: Callable[[str], bool]) -> Iterator[Finding]:
    for row in node_causes.select(NODE_CAUSES.names).to_pylist():
        if victims := [name for name in row["victims"] if is_reported(name)]:
            periods = [tuple(datetime.fromtimestamp(time, UTC) for time in period) for period in row["periods"]]
            victim = victims[0] if row["cause"] == "slow_replica" else ""
            yield Finding(**row | {"victims": victims, "periods": periods}, victim=victim)


def _list_own_causes(workloads: pd.DataFrame) -> Iterator[Finding]:
    for cause in OWN_CAUSES:
        for row in to_records(workloads.dropna(subset=f"{cause}_slowdown")):
            slowdown = row[f"{cause}_slowdown"]
            yield Finding(cause=cause, victim=row["workload"], slowdown=slowdown)


def _list_shared_causes(pairs: pd.DataFrame) -> Iterator[Finding]:
    """Yield the pairs whose latency and usage rise together whether or not they share a node."""
    for row in to_records(pairs[pairs["status"].eq("shared_cause")]):
        yield Finding(
            cause="shared_cause",
            victim=row["victim"],
            related=row["aggressor"],
            slowdown=row["remote_slowdown"],
            signal=row["signal"] or "latency",
        )


def _group_neighbours(pairs: pd.DataFrame) -> list[Neighbours]:
    """Group the pairs that shared a node and are not findings by victim, verdict and reason."""
    pairs = pairs[(pairs["activations"] > 0) & pairs["status"].ne("shared_cause") & ~_is_finding(pairs)]
    probability = pairs["probability"].where(pairs["status"].eq("observed"))
    is_harmless = probability <= _CLEARED_UP_TO
    cases = {  # The first case that holds is the reason.
        "calls": pairs["status"].eq("related"),
        "cpu_pressure_only": is_harmless & pairs["signal"].eq("cpu_pressure"),
        "no_effect": is_harmless,
        "likely": probability >= _SUSPECTED_FROM,
        "inconclusive": probability.notna(),
    }
    note = pairs["note"].fillna("").replace("", "too_few_overlaps").to_numpy(str)
    pairs = pairs.assign(reason=np.select(list(cases.values()), list(cases), note))
    groups = pairs.sort_values("aggressor").groupby(["victim", "reason"], as_index=False)["aggressor"].agg(list)
    verdicts = {"no_effect": "cleared", "likely": "suspected", "calls": "related"}
    return [
        Neighbours(victim, verdicts.get(reason, "unknown"), reason, _explain(reason), aggressors)
        for victim, reason, aggressors in groups.to_numpy()
    ]
