"""Reduce a snapshot to what concerns one namespace, and hide the workloads of the others.

`restrict_snapshot` is the boundary between tenants. It starts from an empty snapshot and empty findings, so a new
table or a new field of `Findings` stays hidden until it is listed here. A workload of another namespace is *foreign*.
It appears under an *alias*, a keyed digest of its name. The IDs that derive from an alias are therefore stable, but
confirm no guessed name.

Text that was written for operators is dropped, not filtered. The only free text that passes is that of the team's own
plan, whose obstacles can mention a neighbour.
"""

import dataclasses
import hmac
import re
import secrets
from collections.abc import Iterable
from typing import Any, Final, TypeVar

import msgspec
import pyarrow as pa
import pyarrow.compute as pc
from msgspec.structs import replace

from featurestore.findings import published
from featurestore.findings.fixes import write_receipt
from featurestore.findings.pair_plots import PairPlot
from featurestore.records.finding_parts import Acceptance, Action, ActionKind, Circumstances, KnownChange
from featurestore.records.findings import (
    Finding,
    Findings,
    NodeFinding,
    NoisyNeighbour,
    OtherCause,
    OvercommittedNode,
    SharedCause,
    SlowReplica,
)
from featurestore.records.hourly_loss import SETTINGS
from featurestore.records.incidents import (
    NO_POD,
    OTHER_PODS,
    Incident,
    IncidentConsumer,
    IncidentPlot,
    IncidentVictim,
)
from featurestore.records.verdicts import Verdict
from featurestore.snapshot import TABLES, Snapshot, empty_snapshot, iter_rows, map_function_namespaces
from pipeline.workload_names import WorkloadName

FOREIGN_WORKLOAD: Final = "a workload of another namespace"

#: The tables with one workload in each row, and the column that names it.
_WORKLOAD_TABLES: Final = {"workload_summaries": "workload", "functions": "function"}
_ROLES: Final = ("victim", "aggressor")
_QUALIFIED_NAME: Final = r"[\w.:@-]+(?:/[\w.@-]*\w)+"
#: The changes of these actions say nothing about any workload but their targets.
_RESIZE_ACTIONS: Final = (
    ActionKind.RAISE_REQUEST,
    ActionKind.LOWER_REQUEST,
    ActionKind.CORRECT_REQUESTS,
    ActionKind.RAISE_LIMIT,
    ActionKind.LEAVE_PREWARMED_PODS,
)
#: These need an operator even if they change nothing in another namespace.
_OPERATOR_ACTIONS: Final = (ActionKind.DRAIN_NODE, ActionKind.DEDICATE_NODES, ActionKind.ENABLE_WEBHOOK)
#: For a snapshot that no store has published.
_TEMPORARY_KEY: Final = secrets.token_bytes()
_Pair = TypeVar("_Pair", NoisyNeighbour, Acceptance)


def disguise(snapshot: Snapshot, text: str) -> str:
    """Return a stable digest that a tenant cannot compute."""
    return hmac.digest(snapshot.alias_key.encode() or _TEMPORARY_KEY, text.encode(), "sha256").hex()[:16]


def make_alias(snapshot: Snapshot, workload: str) -> str:
    """Return the name under which other namespaces see a workload."""
    return f"{FOREIGN_WORKLOAD} ({disguise(snapshot, workload)[:8]})"


class Namespace:
    """A Kubernetes namespace of one cluster. A function belongs to the namespace of its pods.

    If that is unknown, it is listed under its OpenWhisk namespace, as in alerts, unless access `is_strict`.
    """

    def __init__(self, snapshot: Snapshot, cluster: str, name: str, *, is_strict: bool) -> None:
        self.cluster = cluster
        self.name = name
        self._of_functions = map_function_namespaces(snapshot, cluster)
        if is_strict:
            origins = snapshot["function_origins"].filter(pc.field("cluster") == cluster)
            for function in published.list_functions(snapshot, cluster).union(origins["function"].to_pylist()):
                self._of_functions.setdefault(function, "")

    def owns(self, workload: str) -> bool:
        """Return whether a workload is in this namespace."""
        return self._of_functions.get(workload, WorkloadName.parse(workload).namespace) == self.name

    def owns_any(self, workloads: Iterable[str]) -> bool:
        """Return whether one of the workloads is in this namespace."""
        return any(map(self.owns, workloads))

    def can_apply(self, action: Action) -> bool:
        """Return whether an action changes nothing outside this namespace."""
        if action.kind in _OPERATOR_ACTIONS:
            return False
        if not action.changes:
            return self.owns_any(action.victims)
        return all(self.owns(change.target) for change in action.changes)

    def select_rows(self, table: pa.Table, *columns: str) -> pa.Table:
        """Return the rows in which one of the columns names a workload of this namespace."""
        is_own = pa.scalar(False)
        for column in columns:
            names = [name for name in table[column].unique().to_pylist() if name and self.owns(name)]
            is_own = pc.or_(is_own, pc.is_in(table[column], pa.array(names, pa.string())))
        return table.filter(is_own).filter(pc.field("cluster") == self.cluster)


def select_namespace(snapshot: Snapshot, namespace: Namespace) -> Snapshot:
    """Keep the workloads, findings, losses and incidents that involve a namespace. This hides nothing."""
    cluster = namespace.cluster
    tables = {name: namespace.select_rows(snapshot[name], column) for name, column in _WORKLOAD_TABLES.items()}
    tables |= {
        name: namespace.select_rows(snapshot[name], *_ROLES) for name in ("pairs", "pair_plots", "hourly_loss")
    }
    gaps = snapshot["hourly_loss"].filter((pc.field("source") == "gaps") & (pc.field("cluster") == cluster))
    tables["hourly_loss"] = pa.concat_tables([tables["hourly_loss"], gaps])
    incidents = []
    for incident in published.read_incidents(snapshot, cluster):
        victims = [victim.workload for victim in incident.victims]
        if namespace.owns_any(victims + [culprit.workload for culprit in incident.culprits]):
            incidents.append(incident)
    tables["incidents"] = _encode_incidents(cluster, incidents)
    findings = published.read_plan(snapshot, cluster) or published.rank_model(snapshot, cluster)
    assessed = tables["workload_summaries"]["assessed"].to_pylist()
    findings = replace(_select_findings(findings, namespace), workloads=len(assessed), assessed=assessed.count(True))
    tables["plans"] = _encode_findings(cluster, findings)
    return dataclasses.replace(snapshot, tables={**snapshot.tables, **tables})


def restrict_snapshot(snapshot: Snapshot, namespace: Namespace) -> Snapshot:
    """Return all that a user with access to only this namespace may see."""
    cluster = namespace.cluster
    selected = select_namespace(snapshot, namespace)
    redactor = _Redactor(snapshot, namespace)
    tables = {name: selected[name] for name in _WORKLOAD_TABLES}
    pods = namespace.select_rows(snapshot["placements"], "workload").filter(pc.field("namespace") == namespace.name)
    tables["placements"] = _clear_columns(pods, ["anti_affinity"])
    is_found = pc.field("verdict") == Verdict.FOUND.value
    own_pairs = namespace.select_rows(namespace.select_rows(selected["pairs"], "victim"), "aggressor")
    pairs = pa.concat_tables([selected["pairs"].filter(is_found), own_pairs.filter(~is_found)])
    tables["pairs"] = redactor.rename_rows(pairs)
    loss = _clear_columns(selected["hourly_loss"], ["node_cores", "aggressor_cores", *SETTINGS])
    tables["hourly_loss"] = redactor.rename_rows(loss)
    plots = [redactor.hide_usage(row) for row in iter_rows(selected["pair_plots"])]
    tables["pair_plots"] = redactor.rename_rows(pa.Table.from_pylist(plots, TABLES["pair_plots"]))
    incidents = published.read_incidents(selected, cluster)
    tables["incidents"] = _encode_incidents(cluster, map(redactor.hide_incident, incidents))
    findings = published.read_plan(selected, cluster) or Findings()
    tables["plans"] = _encode_findings(cluster, redactor.hide_findings(findings))
    empty = empty_snapshot(snapshot.created, snapshot.version)
    return dataclasses.replace(empty, clusters=(cluster,), tables={**empty.tables, **tables})


def _select_findings(findings: Findings, namespace: Namespace) -> Findings:
    pairs = [pair for pair in findings.findings if namespace.owns_any([pair.victim, pair.aggressor])]
    other_causes = [finding for finding in findings.other_causes if namespace.owns_any(finding.victims)]
    return Findings(
        findings=pairs,
        other_causes=other_causes,
        plan=_select_plan(findings, namespace, {pair.rank for pair in pairs}),
        team_plans={namespace.name: findings.team_plans.get(namespace.name, [])},
        acceptances=[record for record in findings.acceptances if namespace.owns(record.victim)],
        accepted_annotations={
            name: value for name, value in findings.accepted_annotations.items() if namespace.owns(name)
        },
        not_assessed=[entry for entry in findings.not_assessed if namespace.owns(entry.workload)],
        latency_metrics={name: metric for name, metric in findings.latency_metrics.items() if namespace.owns(name)},
    )


def _select_plan(findings: Findings, namespace: Namespace, ranks: set[int]) -> list[Action]:
    """Return the namespace's own plan, followed by the cluster's actions for what that leaves unresolved."""
    plan = list(findings.team_plans.get(namespace.name, []))
    # Only the cluster's plan has tried to separate workloads of different namespaces.
    inseparable = {rank for action in findings.plan if action.is_inseparable for rank in action.findings}
    plan = [replace(action, is_inseparable=not inseparable.isdisjoint(action.findings)) for action in plan]
    changed = {change.target for action in plan for change in action.changes}
    addressed = {name for action in plan for name in action.finding_ids}
    resolved = {name for action in plan if action.changes for name in action.finding_ids}
    for action in findings.plan:
        targets = [change.target for change in action.changes]
        own_ranks = [rank for rank in action.findings if rank in ranks]
        if not (own_ranks or namespace.owns_any(action.victims + targets)):
            continue
        covered = addressed.intersection(action.finding_ids)
        if covered and (covered <= resolved or not action.changes):
            continue
        if action.requires or changed.intersection(targets):
            reason = "It depends on other steps, so it can be applied only as a part of the whole cluster's plan."
            action = replace(action, reason=reason, requires=[], changes=[], try_first=None)
        plan.append(replace(action, rank=len(plan) + 1, findings=own_ranks))
    return plan


class _Redactor:
    """Removes the names, the usage and the patches of foreign workloads."""

    def __init__(self, snapshot: Snapshot, namespace: Namespace) -> None:
        self._snapshot = snapshot
        self._namespace = namespace
        self._owns = namespace.owns
        # Names are recognised by their form, so a tenant learns nothing by writing a guess into its own objects.
        # Only imported workloads and functions can have another form.
        names = {
            *snapshot["workload_summaries"]["workload"].to_pylist(),
            *snapshot["pairs"]["aggressor"].unique().to_pylist(),
            *snapshot["hourly_loss"]["aggressor"].unique().to_pylist(),
            *snapshot["function_origins"]["function"].to_pylist(),
        } - {"", None}
        irregular = sorted((name for name in names if not re.fullmatch(_QUALIFIED_NAME, name)), key=len, reverse=True)
        patterns = [rf"(?<!\w){re.escape(name)}(?![\w/-])" for name in irregular]
        self._name_pattern = re.compile("|".join([*patterns, _QUALIFIED_NAME]))

    def rename_rows(self, table: pa.Table) -> pa.Table:
        for role in _ROLES:
            column = table[role].cast(pa.string())
            names = column.unique()
            aliases = pa.array(map(self._rename, names.to_pylist()), pa.string())
            table = table.set_column(table.column_names.index(role), role, aliases.take(pc.index_in(column, names)))
        return table

    def hide_usage(self, row: dict[str, Any]) -> dict[str, Any]:
        if self._owns(row["aggressor"]):
            return row
        plot = msgspec.json.decode(row["document"], type=PairPlot)
        timeline = replace(plot.timeline, usage=[None] * len(plot.timeline.times))
        return row | {"document": msgspec.json.encode(PairPlot(plot.signal, plot.resource, [], timeline)).decode()}

    def hide_findings(self, findings: Findings) -> Findings:
        hidden: list[Finding] = [
            *map(self._hide_pair, findings.findings),
            *map(self._hide_other_cause, findings.other_causes),
        ]
        new_ids = {old.id: new.id for old, new in zip(findings.all_causes, hidden, strict=True)}
        own_steps = len(findings.team_plans[self._namespace.name])
        return replace(
            findings.with_causes(hidden),
            plan=[self._hide_action(action, new_ids, is_own=action.rank <= own_steps) for action in findings.plan],
            acceptances=list(map(self._rename_pair, findings.acceptances)),
            team_plans={},
        )

    def hide_incident(self, incident: Incident) -> Incident:
        return Incident(
            node=incident.node,
            resource=incident.resource,
            start=incident.start,
            end=incident.end,
            last_seen=incident.last_seen,
            cause=incident.cause,
            reason="Most of the growth in usage came from neighbours." if incident.culprits else incident.reason,
            culprits=list(map(self._hide_consumer, incident.culprits)),
            suspects=list(map(self._hide_consumer, incident.suspects)),
            victims=list(map(self._hide_victim, incident.victims)),
            not_cleared=list(filter(self._owns, incident.not_cleared)),
            caveats=incident.caveats,
            plot=self._merge_bands(incident.plot) if incident.plot else None,
        )

    def _rename(self, workload: str) -> str:
        return workload if not workload or self._owns(workload) else make_alias(self._snapshot, workload)

    def _rename_pair(self, pair: _Pair) -> _Pair:
        return replace(pair, victim=self._rename(pair.victim), aggressor=self._rename(pair.aggressor))

    def _redact(self, text: str) -> str:
        def redact_name(match: re.Match[str]) -> str:
            return match[0] if self._owns(match[0]) or match[0] == "I/O" else FOREIGN_WORKLOAD

        text = self._name_pattern.sub(redact_name, text)
        return re.sub(f"^{FOREIGN_WORKLOAD}", FOREIGN_WORKLOAD.capitalize(), text)

    def _hide_other_cause(self, finding: OtherCause) -> OtherCause:
        if isinstance(finding, SharedCause):
            return replace(finding, related=self._rename(finding.related))
        if isinstance(finding, OvercommittedNode):
            finding = replace(finding, underrequested=list(filter(self._owns, finding.underrequested)))
        if isinstance(finding, SlowReplica):
            finding = replace(finding, detail="the platform team can see what sets its node apart")
        if isinstance(finding, NodeFinding):
            victims = list(filter(self._owns, finding.victims))
            return replace(finding, victims=victims)
        return finding

    def _hide_pair(self, record: NoisyNeighbour) -> NoisyNeighbour:
        own_roles = tuple(role for role in _ROLES if self._owns(getattr(record, role)))

        def hide(state: Circumstances) -> Circumstances:
            settings = {name: cores for name, cores in state.settings.items() if name.startswith(own_roles)}
            return Circumstances(latency_s=state.latency_s, is_together=state.is_together, settings=settings)

        renamed = replace(
            self._rename_pair(record), contention=None, reference=None, worst=None, harmful_load=None, settings={}
        )
        receipt = record.receipt
        if receipt and renamed.subject != record.subject:
            unchanged = "No change in this namespace was seen."
            receipt = write_receipt(
                receipt.at, hide(receipt.before), hide(receipt.after), receipt.remaining, unchanged
            )
        change = record.change
        if change and renamed.subject != record.subject:
            change = KnownChange(kind=change.kind, at=change.at, description="A request, limit or rule has changed.")
        return replace(renamed, change=change, receipt=receipt)

    def _hide_action(self, action: Action, new_ids: dict[str, str], *, is_own: bool) -> Action:
        """Keep an action whole or withhold it, because a part of one was never checked for safety."""
        victims = list(filter(self._owns, action.victims))
        referral = Action(
            rank=action.rank,
            id=disguise(self._snapshot, action.id),
            requires=action.requires,
            kind=action.kind,
            title=f"Ask the platform team about the harm to {', '.join(victims) or FOREIGN_WORKLOAD}.",
            reason="The plan for this involves something outside this namespace. Send them the link to this page.",
            victims=victims,
            findings=action.findings,
            finding_ids=[new_ids[name] for name in action.finding_ids if name in new_ids],
        )
        is_about_foreign_pair = any(new_ids.get(name) != name for name in action.finding_ids)
        if action.changes and not self._namespace.can_apply(action):
            return referral
        if action.changes and action.kind not in _RESIZE_ACTIONS and is_about_foreign_pair:
            return referral
        if is_own and victims == action.victims:
            return replace(
                action,
                id=referral.id,
                finding_ids=referral.finding_ids,
                title=self._redact(action.title),
                reason=self._redact(action.reason),
                cost=self._redact(action.cost),
                notes=list(map(self._redact, action.notes)),
                rejected=list(map(self._redact, action.rejected)),
            )
        if not action.changes or action.kind not in _RESIZE_ACTIONS:
            return referral
        targets = ", ".join(dict.fromkeys(change.target for change in action.changes))
        return replace(
            referral,
            title=f"Change the resources of {targets}.",
            reason=f"This reduces the harm to {', '.join(victims) or FOREIGN_WORKLOAD}.",
            reserved_cores=action.reserved_cores,
            restarts=action.restarts,
            changes=action.changes,
            notes=["It has warnings that only the platform team can read. Ask them first."] if action.notes else [],
        )

    def _hide_consumer(self, consumer: IncidentConsumer) -> IncidentConsumer:
        if self._owns(consumer.workload):
            return consumer
        return IncidentConsumer(self._rename(consumer.workload), consumer.share)

    def _hide_victim(self, victim: IncidentVictim) -> IncidentVictim:
        if self._owns(victim.workload):
            return victim
        disruptions = [replace(disruption, pod="") for disruption in victim.disruptions]
        return IncidentVictim(workload=self._rename(victim.workload), harm=victim.harm, disruptions=disruptions)

    def _merge_bands(self, plot: IncidentPlot) -> IncidentPlot:
        usage = {name: values for name, values in plot.usage.items() if self._owns(name) or name == NO_POD}
        if merged := [values for name, values in plot.usage.items() if name not in usage]:
            usage[OTHER_PODS] = [sum(values) for values in zip(*merged, strict=True)]
        return IncidentPlot(
            plot.times, usage, plot.capacity, [line for line in plot.harm if self._owns(line.workload)]
        )


def _clear_columns(table: pa.Table, columns: Iterable[str]) -> pa.Table:
    for column in columns:
        table = table.set_column(table.column_names.index(column), column, pa.nulls(len(table), table[column].type))
    return table


def _encode_findings(cluster: str, findings: Findings) -> pa.Table:
    return pa.Table.from_pylist([{"cluster": cluster, "document": published.encode_plan(findings)}], TABLES["plans"])


def _encode_incidents(cluster: str, incidents: Iterable[Incident]) -> pa.Table:
    rows = []
    for incident in incidents:
        document = msgspec.json.encode(incident).decode()
        rows.append({"cluster": cluster, "id": incident.id, "last_seen": incident.last_seen, "document": document})
    return pa.Table.from_pylist(rows, TABLES["incidents"])
