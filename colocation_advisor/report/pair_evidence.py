"""Gather the data that explains the estimated slowdown of one workload (victim) by another (aggressor)."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from datetime import datetime, timedelta
from difflib import get_close_matches
from functools import partial
from itertools import compress
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc
from duckdb import DuckDBPyConnection

from colocation_advisor.report.name_lookup import expand_name, names_by_cluster, require_names
from colocation_advisor.report.tables import TABLE_SPECS, select_rows
from diagnosis.findings.function_explanation import PairFacts, count_overlaps_by_node, explain_pair
from diagnosis.findings.service_explanation import WindowPairFacts, explain_window_pair
from diagnosis.problems.published import read_plan
from diagnosis.team_access.namespaces import Namespace
from featurestore.factor_columns import (
    DIMENSIONS,
    LOG_SDS,
    PRESSURES,
    SENSITIVITIES,
    multiply_factors,
    predict_interval,
)
from featurestore.records.findings import Findings
from featurestore.records.subject_tables import choose_pairs
from featurestore.records.verdicts import PairStatus, Reason, Verdict
from featurestore.schemas import describe_usable_share
from featurestore.snapshot import Snapshot, iter_rows, read_subjects
from featurestore.store.engine.database import Store
from featurestore.store.tables import queries
from featurestore.store.writes import activation_staging
from interference.functions.types import EstimatorOptions
from interference.registry import models
from interference.registry.models import Model
from jobs.config import Settings
from jobs.runtime.json_conversion import to_jsonable
from pipeline.errors import BadInput
from pipeline.workload_names import REGION_PREFIX, WorkloadName

_UNKNOWN_PAIR: Mapping[str, Any] = {
    "status": PairStatus.UNKNOWN.value,
    "verdict": Verdict.UNKNOWN.value,
    "reason": Reason.TOO_FEW_OVERLAPS.value,
    "node_type": "",
    "effective_overlaps": 0.0,
    "activations": 0,
    **dict.fromkeys(("slowdown", "low", "high", "probability", "period_start", "period_end")),
    **dict.fromkeys(("slowdown_p95", "signal")),
}


def explain(
    settings: Settings,
    snapshot: Snapshot,
    victim: str,
    aggressor: str,
    cluster: str | None,
    node_type: str | None,
    timeout: timedelta | None = None,
) -> list[dict[str, Any]]:
    """Explain the effect of an aggressor on a victim.

    Args:
        settings: The settings that locate the store.
        snapshot: The published estimates.
        victim: Name of a workload or a consistent region.
        aggressor: Name of a workload.
        cluster: Only this cluster, or None for all clusters that have both functions.
        node_type: Only this node type. If it has no separate estimate, the estimate for all types is explained.
        timeout: Maximum wait for a busy store. The default is ``store.deadline``.

    Returns:
        One explanation per cluster and per node type that has a separate estimate. Its ``plan`` holds the actions
        of the published plan that resolve the pair, and ``advice`` names them in sentences.

    Raises:
        BadInput: If a function or the node type is unknown, or the store cannot be read.
    """
    victim = expand_name(victim, snapshot, cluster)
    aggressor = expand_name(aggressor, snapshot, cluster)
    store_exists = settings.store.path.exists()
    store = Store(settings.store.path, timeout or settings.store.deadline) if store_exists else None
    explanations = []
    for name in _clusters_with_pair(snapshot, victim, aggressor, cluster):
        node_types = set(_node_types(snapshot, name).values())
        if node_type and node_type not in node_types:
            raise BadInput(
                f"node type {node_type!r}: not found in cluster {name}; {_describe_node_types(node_types)}"
            )
        subjects = read_subjects(snapshot, name)
        advice = _quote_plan(read_plan(snapshot, name), subjects.list_owners(victim), subjects.list_owners(aggressor))
        for row in _pair_rows(snapshot, victim, aggressor, name, node_type):
            one_way = row["victim"] == row["aggressor"] or victim.startswith(REGION_PREFIX)
            reverse = None
            if not one_way:
                reverse = _pair_rows(snapshot, row["aggressor"], row["victim"], name, row["node_type"])[0]
            summary = _workload_summary(snapshot, name, victim)
            has_runs = summary.get("signal", "activations") == "activations" or row["activations"]
            if row["signal"] is not None or not has_runs:
                facts = _gather_window_facts(snapshot, store, row, reverse, summary)
                explanations.append(explain_window_pair(facts) | advice)
            else:
                explanations.append(explain_pair(_gather_facts(settings, snapshot, store, row, reverse)) | advice)
    return explanations


def _quote_plan(planned: Findings | None, victims: Sequence[str], aggressors: Sequence[str]) -> dict[str, Any]:
    planned = planned or Findings()
    ids = {pair.id for pair in planned.findings if pair.victim in victims and pair.aggressor in aggressors}
    actions = [action for action in planned.plan if ids.intersection(action.finding_ids)]
    advice = [f"Action {action.rank} of the plan: {action.title}" for action in actions]
    if actions:
        advice.append("colocate findings --verbose shows the changes, their cost and how to undo them.")
    elif ids:
        advice.append("The plan has no action for this pair; see its state in colocate findings --verbose.")
    return {"plan": to_jsonable(actions), "advice": advice}


def _clusters_with_pair(snapshot: Snapshot, victim: str, aggressor: str, cluster: str | None) -> list[str]:
    if aggressor.startswith(REGION_PREFIX):
        raise BadInput(f"{aggressor!r}: a consistent region can only be a victim, not a culprit")
    names = names_by_cluster(snapshot)
    candidates = sorted(names) if cluster is None else [cluster]
    matching = [name for name in candidates if {victim, aggressor} <= names.get(name, set())]
    if not matching:
        require_names((victim, aggressor), names, cluster)
        raise BadInput(f"{victim!r} and {aggressor!r} are not in the same cluster")
    return matching


def _pair_rows(
    snapshot: Snapshot, victim: str, aggressor: str, cluster: str, node_type: str | None
) -> list[Mapping[str, Any]]:
    """Return the snapshot's estimates for a victim and an aggressor, or one row for a pair that never met."""
    filters = {"victim": victim, "aggressor": aggressor, "cluster": cluster}
    pairs = select_rows(TABLE_SPECS["interference"], snapshot, filters)
    names = list(zip(pairs["victim"].to_pylist(), pairs["aggressor"].to_pylist(), strict=True))
    chosen = (victim, aggressor)
    if len(set(names)) > 1 or (names and chosen not in names):  # One pair of operations stands for their workloads.
        subjects = read_subjects(snapshot, cluster)
        is_asked = pc.field("victim").isin(subjects.list_owners(victim))
        is_asked &= pc.field("aggressor").isin(subjects.list_owners(aggressor))
        best = choose_pairs(pairs, subjects).filter(is_asked).to_pylist()[0]
        chosen = (best["victim_function"], best["aggressor_function"])
    rows: list[Mapping[str, Any]] = list(compress(pairs.to_pylist(), (each == chosen for each in names)))
    if node_type is not None:
        specific = [row for row in rows if row["node_type"] == node_type]
        rows = specific or [row for row in rows if not row["node_type"]]
    if rows:
        return rows
    row = {"victim": victim, "aggressor": aggressor, **_UNKNOWN_PAIR, "cluster": cluster}
    suffering, causing = (_read_dimensions(snapshot, cluster, name) for name in (victim, aggressor))
    if victim != aggressor and None not in (suffering.get(SENSITIVITIES[0]), causing.get(PRESSURES[0])):
        row |= {
            "status": PairStatus.PREDICTED.value,
            "reason": Reason.PREDICTED.value,
            "slowdown": multiply_factors(suffering, causing),
        }
        log_sds = (suffering["sensitivity_log_sd"], causing["pressure_log_sd"])
        if None not in log_sds:
            row["low"], row["high"] = predict_interval(row["slowdown"], *log_sds)
    return [row]


def _gather_facts(
    settings: Settings,
    snapshot: Snapshot,
    store: Store | None,
    pair: Mapping[str, Any],
    reverse: Mapping[str, Any] | None,
) -> PairFacts:
    cluster = pair["cluster"]
    node_types = _node_types(snapshot, cluster)
    name = snapshot.models.get(cluster, "")
    facts: dict[str, Any] = {"model": {"model": name}, "has_details": False}
    subjects = read_subjects(snapshot, cluster)
    if store is not None:
        functions = {role: subjects.to_function(pair[role]) for role in ("victim", "aggressor")}
        facts |= store.read(partial(_read_model_details, cluster=cluster, model=name, pair=functions))
        if pair["period_start"] is not None:
            overlaps = _overlaps_by_node(store, functions, cluster, pair["period_start"])
            facts["overlaps_by_node"] = [{**row, "node_type": node_types.get(row["node"], "")} for row in overlaps]
    return PairFacts(
        pair=pair,
        reverse=reverse,
        min_overlaps=settings.learn.min_overlaps,
        min_effect=settings.learn.min_effect,
        min_runs=EstimatorOptions().min_rows,
        node_types=sorted({node_type for node_type in node_types.values() if node_type}),
        nodes=len(node_types),
        aggressor_is_workload=bool(_workload_summary(snapshot, cluster, pair["aggressor"]))
        and pair["aggressor"] not in snapshot["latencies"]["function"].unique().to_pylist(),
        unattributed=": ".join(filter(None, describe_usable_share(snapshot.attribution.get(cluster, {})))),
        **facts,
    )


def _workload_summary(snapshot: Snapshot, cluster: str, workload: str) -> dict[str, Any]:
    filters = {"cluster": cluster, "workload": workload}
    return _first_row(select_rows(TABLE_SPECS["workloads"], snapshot, filters).to_pylist())


def _read_dimensions(snapshot: Snapshot, cluster: str, workload: str) -> dict[str, Any]:
    summaries = pa.concat_tables([snapshot["operations"], snapshot["workload_summaries"]])
    is_selected = (pc.field("cluster") == cluster) & (pc.field("workload") == workload)
    return _first_row(summaries.filter(is_selected).select([*DIMENSIONS, *LOG_SDS]).to_pylist())


def _gather_window_facts(
    snapshot: Snapshot,
    store: Store | None,
    pair: Mapping[str, Any],
    reverse: Mapping[str, Any] | None,
    victim: Mapping[str, Any],
) -> WindowPairFacts:
    cluster = pair["cluster"]
    name = snapshot.models.get(cluster, "")
    facts = WindowPairFacts(pair, {"model": name}, reverse, victim=victim)

    def add_details(con: DuckDBPyConnection) -> WindowPairFacts:
        saved = next((model for model in models.list_models(con, cluster) if model.model == name), None)
        if saved is None:
            return facts
        details = models.read_table(
            con, saved, "window_pairs", {role: pair[role] for role in ("victim", "aggressor")}
        )
        return replace(
            facts,
            model=_describe_model(saved),
            details=_first_row(details.to_pylist()),
            knows_calls=bool(queries.read_workload_calls(con, cluster)),
        )

    return facts if store is None else store.read(add_details)


def _describe_model(saved: Model) -> dict[str, Any]:
    names = ("model", "number", "created", "reason", "period_start", "period_end", "code_version")
    return {name: getattr(saved, name) for name in names}


def _node_types(snapshot: Snapshot, cluster: str) -> dict[str, str]:
    """Map each node of a cluster to its type, or to "" if the type is unknown."""
    node_types: dict[str, str] = {}
    for table in ("latencies", "nodes"):  # Imported history may name nodes only in its activations.
        rows = snapshot[table].filter(pc.equal(snapshot[table]["cluster"].cast(pa.string()), cluster))
        node_types |= dict(zip(rows["node"].to_pylist(), rows["node_type"].to_pylist(), strict=True))
    node_types.pop("", None)
    return node_types


def _describe_node_types(node_types: set[str]) -> str:
    named = sorted(node_types - {""})
    return f"available node types: {', '.join(named)}" if named else "no node has a type"


def _read_model_details(con: DuckDBPyConnection, cluster: str, model: str, pair: Mapping[str, Any]) -> dict[str, Any]:
    matching = [candidate for candidate in models.list_models(con, cluster) if candidate.model == model]
    if not matching:
        return {}
    [saved] = matching
    victim_filter = {"function": pair["victim"]}
    pair_filter = {name: pair[name] for name in ("victim", "aggressor")}

    def read_rows(name: str, filters: Mapping[str, str]) -> list[dict[str, Any]]:
        records: list[dict[str, Any]] = models.read_table(con, saved, name, filters).to_pylist()
        return records

    return {
        "model": _describe_model(saved),
        "has_details": True,
        "evidence": _first_row(read_rows("pair_evidence", pair_filter)),
        "fit": _first_row(read_rows("fits", victim_filter)),
        "covariates": {row["covariate"]: row["effect"] for row in read_rows("covariates", victim_filter)},
        "baseline_ms": {row["node_type"]: row["baseline_ms"] for row in read_rows("baselines", victim_filter)},
    }


def _first_row(rows: list[dict[str, Any]]) -> dict[str, Any]:
    return rows[0] if rows else {}


def _overlaps_by_node(
    store: Store, pair: Mapping[str, Any], cluster: str, since: datetime
) -> list[Mapping[str, Any]]:
    """Count, per node, the victim's activations that ran at the same time as the aggressor."""
    victim, aggressor = (
        store.read(
            partial(activation_staging.read_function_intervals, cluster=cluster, function=pair[role], since=since)
        )
        for role in ("victim", "aggressor")
    )
    return count_overlaps_by_node(victim, aggressor, same=pair["victim"] == pair["aggressor"])


def list_namespaces(snapshot: Snapshot, cluster: str) -> set[str]:
    """Return the namespaces that have a workload or a pod."""
    workloads = names_by_cluster(snapshot).get(cluster, set())
    existing = {
        WorkloadName.parse(workload).namespace for workload in workloads if not workload.startswith(REGION_PREFIX)
    }
    pods = iter_rows(snapshot["placements"], ("cluster", "namespace"))
    existing.update(pod["namespace"] for pod in pods if pod["cluster"] == cluster)
    existing.discard("")
    return existing


def require_namespace(snapshot: Snapshot, cluster: str, name: str, parameter: str = "--namespace") -> Namespace:
    """Return a namespace, or raise `BadInput` if none of the cluster's workloads is in it."""
    existing = list_namespaces(snapshot, cluster)
    if existing and name not in existing:
        closest = " or ".join(get_close_matches(name, existing, 3, 0))
        raise BadInput(f"{parameter}: cluster {cluster} has no workload in {name!r}; did you mean {closest}?")
    return Namespace(snapshot, cluster, name, is_strict=False)
