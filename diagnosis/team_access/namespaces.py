"""Reduce a snapshot to what concerns one namespace, and hide the workloads of the others.

`restrict_snapshot` is the boundary between tenants. It builds a new snapshot from what the team may see, so a new
table or field stays hidden until it is listed here or in `diagnosis.team_access.visible_fields`. A workload of
another namespace is *foreign*. It appears under an *alias*, a keyed digest of its name. The IDs that derive from an
alias are therefore stable, but confirm no guessed name.

No text is filtered. The team's own plan is written without foreign names, and the words of the cluster's are dropped.
"""

import dataclasses
import hmac
import secrets
from collections.abc import Collection, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, Final

import msgspec
import pyarrow as pa
import pyarrow.compute as pc
from msgspec.structs import replace

from diagnosis.findings.acceptance import identify_acceptance
from diagnosis.findings.harm import add_harm
from diagnosis.findings.pair_plots import PairPlot, TimelinePoints
from diagnosis.findings.ranking import rank_findings
from diagnosis.place.dependencies import group_callers
from diagnosis.problems import published
from diagnosis.problems.grouping import join_findings
from diagnosis.team_access import visible_fields
from diagnosis.team_access.foreign_callees import hide_callees, identify_for_caller
from featurestore.records.actions import Action, ActionKind, Alternative
from featurestore.records.causes import Cause
from featurestore.records.finding_parts import Harm
from featurestore.records.findings import (
    Crowding,
    Dependency,
    Finding,
    Findings,
    NodeFinding,
    NoisyNeighbour,
    SlowReplica,
    Subject,
)
from featurestore.records.hourly_loss import Remainder, floor_hour
from featurestore.records.incidents import (
    NO_POD,
    OTHER_PODS,
    Disruption,
    Incident,
    IncidentConsumer,
    IncidentPlot,
    IncidentVictim,
    sort_victims,
)
from featurestore.records.problems import Alert
from featurestore.records.proofs import ChangeKind, KnownChange, Proof, redact_receipt
from featurestore.records.risks import Risk
from featurestore.records.verdicts import Verdict
from featurestore.snapshot import TABLES, Snapshot, empty_snapshot, iter_rows, map_function_namespaces, read_subjects
from pipeline.monitoring.inventory import Inventory
from pipeline.records import Period
from pipeline.workload_names import FOREIGN_WORKLOAD, WorkloadName

#: The tables with one workload in each row, and the column that names it.
_WORKLOAD_TABLES: Final = {"workload_summaries": "workload", "operations": "workload", "functions": "function"}
_ROLES: Final = ("victim", "aggressor")
#: The changes of these actions say nothing about any workload but their targets.
_RESIZE_ACTIONS: Final = (
    ActionKind.RAISE_REQUEST,
    ActionKind.LOWER_REQUEST,
    ActionKind.CORRECT_REQUESTS,
    ActionKind.RAISE_LIMIT,
    ActionKind.LEAVE_PREWARMED_PODS,
)
#: These need an operator even if they change nothing in another namespace.
_OPERATOR_ACTIONS: Final = (
    ActionKind.DRAIN_NODE,
    ActionKind.DEDICATE_NODES,
    ActionKind.ADD_NODES,
    ActionKind.BATCH_POOL,
    ActionKind.ENABLE_WEBHOOK,
)
_FOREIGN_SUSPECT: Final = "There are suspects outside this namespace, which the platform team can see."
#: For a snapshot that no store has published.
_TEMPORARY_KEY: Final = secrets.token_bytes()


def disguise(snapshot: Snapshot, text: str) -> str:
    """Return a stable digest that a tenant cannot compute."""
    return hmac.digest(snapshot.alias_key.encode() or _TEMPORARY_KEY, text.encode(), "sha256").hex()[:16]


def make_alias(snapshot: Snapshot, workload: str) -> str:
    """Return the name under which other namespaces see a workload."""
    return f"{FOREIGN_WORKLOAD} ({disguise(snapshot, workload)[:8]})"


def list_team_ids(snapshot: Snapshot, finding: Finding) -> list[str]:
    """Return the IDs that a finding and its problem can have for the teams that may see only a part of them."""
    problem = (replace(finding, origin="") if isinstance(finding, SlowReplica) else finding).problem_subject
    # `join_findings` tells two unexplained problems apart by a victim.
    subjects = [finding.subject, problem, problem._replace(victim=finding.subject.victim)]
    if isinstance(finding, Dependency):
        subjects.append(identify_for_caller(finding, partial(disguise, snapshot)))
    aliased = []
    for subject in subjects:
        aliased += [
            subject._replace(victim=make_alias(snapshot, subject.victim)),
            subject._replace(aggressor=make_alias(snapshot, subject.aggressor)),
        ]
    return [each.id for each in subjects + aliased]


def identify_for_victim(snapshot: Snapshot, finding: Finding, function_teams: Mapping[str, str]) -> str:
    """Return the ID that the victim's team knows a finding by, given the result of `map_function_teams`."""
    if isinstance(finding, Dependency):
        return identify_for_caller(finding, partial(disguise, snapshot)).id
    subject = finding.subject
    if not subject.aggressor:
        return subject.id
    sides = (subject.victim, subject.aggressor)
    victim_team, aggressor_team = (function_teams.get(name, WorkloadName.parse(name).namespace) for name in sides)
    if victim_team and victim_team == aggressor_team:
        return subject.id
    return subject._replace(aggressor=make_alias(snapshot, subject.aggressor)).id


def identify_for_receiver(snapshot: Snapshot, alert: Alert, function_teams: Mapping[str, str]) -> str:
    """Like `identify_for_victim`, for the problem of an alert."""
    culprit = alert.aggressor
    if not culprit or function_teams.get(culprit, WorkloadName.parse(culprit).namespace) == alert.namespace:
        return alert.problem
    return Subject(Cause.NEIGHBOUR, aggressor=make_alias(snapshot, culprit), kind=alert.kind).id


def map_function_teams(snapshot: Snapshot, cluster: str) -> dict[str, str]:
    """Return the namespace that may see each function, or "" if none may."""
    origins = snapshot["function_origins"].filter(pc.field("cluster") == cluster)
    functions = published.list_functions(snapshot, cluster).union(origins["function"].to_pylist())
    # The loss is kept for longer than the activations.
    loss = snapshot["hourly_loss"]
    is_of_function = pc.and_(pc.equal(loss["source"], "activations"), pc.equal(loss["cluster"], cluster))
    functions.update(loss["victim"].filter(is_of_function).unique().to_pylist())
    functions -= read_subjects(snapshot, cluster).workloads
    return dict.fromkeys(functions, "") | map_function_namespaces(snapshot, cluster)


class Namespace:
    """A Kubernetes namespace of one cluster.

    A function belongs to the namespace that its name shows. If access `is_strict`, as for a team, it belongs to the
    namespace of its pods instead, and to none if that is unknown.
    """

    def __init__(self, snapshot: Snapshot, cluster: str, name: str, *, is_strict: bool) -> None:
        self.cluster = cluster
        self.name = name
        self._of_functions = map_function_teams(snapshot, cluster) if is_strict else {}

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


def select_harm(snapshot: Snapshot, namespace: Namespace) -> Snapshot:
    """Keep the losses and incidents that involve a namespace, and leave the other tables as they are.

    The gaps and all traffic stay too, so that the data has the same start and end as that of the cluster.
    """
    cluster = namespace.cluster
    loss = snapshot["hourly_loss"]
    is_shared = (pc.field("source") == "gaps") | (pc.field("cause") == Remainder.TRAFFIC.value)
    shared = loss.filter(is_shared & (pc.field("cluster") == cluster))
    loss = pa.concat_tables([namespace.select_rows(loss, *_ROLES).filter(~is_shared), shared])
    incidents = []
    for incident in published.read_incidents(snapshot, cluster):
        victims = [victim.workload for victim in incident.victims]
        if namespace.owns_any(victims + [culprit.workload for culprit in incident.culprits]):
            incidents.append(incident)
    tables = {"hourly_loss": loss, "incidents": _encode_incidents(cluster, incidents)}
    return dataclasses.replace(snapshot, tables={**snapshot.tables, **tables})


def select_namespace(snapshot: Snapshot, namespace: Namespace) -> Snapshot:
    """Keep the workloads, pairs, losses and incidents that involve a namespace. This hides nothing."""
    tables = {name: namespace.select_rows(snapshot[name], column) for name, column in _WORKLOAD_TABLES.items()}
    for name in ("pairs", "operation_pairs", "pair_plots"):
        tables[name] = namespace.select_rows(snapshot[name], *_ROLES)
    tables["subjects"] = snapshot["subjects"]  # The pairs name the operations of other namespaces too.
    return dataclasses.replace(snapshot, tables={**select_harm(snapshot, namespace).tables, **tables})


def _add_own_harm(findings: Findings, loss: pa.Table, period: Period, namespace: Namespace) -> Findings:
    """Apply `add_harm` to all findings of the victims in a namespace's findings, and of their callers."""
    selected = _select_findings(findings, namespace).all_causes
    callers = group_callers(findings)
    victims = {each.victim for finding in selected for each in (finding, *callers.get(finding.id, ()))}
    victims.update(filter(namespace.owns, filter(None, loss["victim"].unique().to_pylist())))
    loss = loss.filter(pc.field("victim").isin(pa.array(victims, pa.string())))
    return add_harm(
        findings.with_causes([each for each in findings.all_causes if each.victim in victims]), loss, period
    )


def restrict_snapshot(snapshot: Snapshot, namespace: Namespace, period: Period | None = None) -> Snapshot:
    """Return all that a user with access to only this namespace may see.

    Its saved findings have their harm in the period, because it lacks the hourly loss from which to compute that.
    """
    cluster = namespace.cluster
    recent = published.find_recent_period(select_harm(snapshot, namespace), cluster)
    period = period or recent
    selected = select_namespace(snapshot, namespace)
    findings = published.read_plan(snapshot, cluster) or published.rank_model(snapshot, cluster)
    if period:  # The harm to foreign victims depends on rows that the team does not get.
        findings = replace(findings, incidents=published.read_incidents(snapshot, cluster, floor_hour(period.since)))
        findings = _add_own_harm(findings, published.read_loss(snapshot, cluster, period), period, namespace)
    assessed = selected["workload_summaries"]["assessed"].to_pylist()
    findings = replace(_select_findings(findings, namespace), workloads=len(assessed), assessed=assessed.count(True))
    findings, loss = hide_callees(findings, selected["hourly_loss"], partial(disguise, snapshot))
    selected = dataclasses.replace(selected, tables={**selected.tables, "hourly_loss": loss})
    incidents = published.read_incidents(selected, cluster)
    view = _TeamView(snapshot, namespace)
    tables = {
        "workload_summaries": _keep_columns(selected["workload_summaries"], visible_fields.WORKLOAD_COLUMNS),
        "operations": _keep_columns(selected["operations"], visible_fields.WORKLOAD_COLUMNS),
        "subjects": namespace.select_rows(snapshot["subjects"], "workload"),
        "functions": _keep_columns(selected["functions"], visible_fields.FUNCTION_COLUMNS),
    }
    pods = namespace.select_rows(snapshot["placements"], "workload").filter(pc.field("namespace") == namespace.name)
    tables["placements"] = _keep_columns(pods, visible_fields.POD_COLUMNS)
    tables["pairs"] = view.show_pairs(selected["pairs"])
    # A pair with a foreign workload is shown only for the two workloads as a whole.
    own_pairs = namespace.select_rows(namespace.select_rows(selected["operation_pairs"], "victim"), "aggressor")
    tables["operation_pairs"] = view.show_pairs(own_pairs)
    tables["hourly_loss"] = view.show_loss(selected["hourly_loss"])
    plots = [view.show_plot(row) for row in iter_rows(namespace.select_rows(selected["pair_plots"], "victim"))]
    tables["pair_plots"] = view.rename_rows(pa.Table.from_pylist(plots, TABLES["pair_plots"]))
    visible_incidents = list(map(view.show_incident, incidents))
    tables["incidents"] = _encode_incidents(cluster, visible_incidents)
    # `hide_callees` has merged findings of the team's own victims. The first period grades them, as for the cluster.
    summed = replace(findings, incidents=incidents)
    for each in filter(None, dict.fromkeys([recent, period])):
        summed = add_harm(summed, namespace.select_rows(selected["hourly_loss"], "victim"), each)
    own = [each for each in summed.all_causes if namespace.owns(each.victim)]
    foreign = [each for each in findings.all_causes if not namespace.owns(each.victim)]
    findings = replace(findings.with_causes([*own, *foreign]), since=summed.since, until=summed.until)
    findings = view.show_findings(findings)
    background = {finding.id for finding in findings.all_causes if finding.is_background}
    tables["plans"] = _encode_findings(cluster, join_findings(findings, visible_incidents, background))
    empty = empty_snapshot(snapshot.created, snapshot.version)
    return dataclasses.replace(empty, clusters=(cluster,), tables={**empty.tables, **tables})


def _select_findings(findings: Findings, namespace: Namespace) -> Findings:
    pairs = [pair for pair in findings.findings if namespace.owns_any([pair.victim, pair.aggressor])]
    other_causes = [finding for finding in findings.other_causes if namespace.owns(finding.victim)]
    return Findings(
        findings=pairs,
        other_causes=other_causes,
        risks=[risk for risk in findings.risks if namespace.owns(risk.workload)],
        plan=select_team_plan(findings, namespace),
        team_plans={namespace.name: findings.team_plans.get(namespace.name, [])},
        acceptances=[record for record in findings.acceptances if namespace.owns(record.victim)],
        accepted_annotations={
            name: value for name, value in findings.accepted_annotations.items() if namespace.owns(name)
        },
        not_assessed=[entry for entry in findings.not_assessed if namespace.owns(entry.workload)],
        latency_metrics={name: metric for name, metric in findings.latency_metrics.items() if namespace.owns(name)},
        inventory=findings.inventory,
    )


def select_team_plan(findings: Findings, namespace: Namespace) -> list[Action]:
    """Return the namespace's own plan, followed by the cluster's actions for what that leaves unresolved."""
    ranks = {pair.rank for pair in findings.findings if namespace.owns_any([pair.victim, pair.aggressor])}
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


class _TeamView:
    """Builds the rows and records that a team sees from those that involve its namespace."""

    def __init__(self, snapshot: Snapshot, namespace: Namespace) -> None:
        self._snapshot = snapshot
        self._namespace = namespace
        self._owns = namespace.owns

    def rename_rows(self, table: pa.Table) -> pa.Table:
        for role in _ROLES:
            column = table[role].cast(pa.string())
            names = column.unique()
            aliases = pa.array(map(self._rename, names.to_pylist()), pa.string())
            table = table.set_column(table.column_names.index(role), role, aliases.take(pc.index_in(column, names)))
        return table

    def show_pairs(self, pairs: pa.Table) -> pa.Table:
        select_own = self._namespace.select_rows
        is_found = pc.field("verdict") == Verdict.FOUND.value
        suffered = select_own(pairs, "victim")
        own = pa.concat_tables([suffered.filter(is_found), select_own(suffered.filter(~is_found), "aggressor")])
        has_own_victim = pc.field("victim").isin(suffered["victim"].cast(pa.string()).unique())
        foreign = pairs.filter(is_found & ~has_own_victim)
        own = _keep_columns(own, visible_fields.OWN_PAIR_COLUMNS)
        foreign = _keep_columns(foreign, visible_fields.PAIR_COLUMNS)
        foreign = pa.Table.from_pylist(list(map(_round_ratios, foreign.to_pylist())), foreign.schema)
        return self.rename_rows(pa.concat_tables([own, foreign]))

    def show_loss(self, loss: pa.Table) -> pa.Table:
        gaps = loss.filter(pc.field("source") == "gaps")
        rows = pa.concat_tables([self._namespace.select_rows(loss, "victim"), gaps])
        # A foreign workload that only has a share of the load is no finding, so it gets no alias either.
        aggressors = rows["aggressor"].cast(pa.string())
        own = pa.array(filter(self._owns, aggressors.unique().to_pylist()), pa.string())
        is_named = pc.or_(pc.equal(rows["cause"], Cause.NEIGHBOUR.value), pc.is_in(aggressors, own))
        # The minutes of such a share would show when that workload was busy.
        minutes = pc.if_else(pc.or_(is_named, pc.equal(aggressors, "")), rows["minutes"], None)
        for name, column in {"aggressor": pc.if_else(is_named, aggressors, ""), "minutes": minutes}.items():
            rows = rows.set_column(rows.column_names.index(name), name, column)
        return self.rename_rows(_keep_columns(rows, visible_fields.OWN_LOSS_COLUMNS))

    def show_plot(self, row: dict[str, Any]) -> dict[str, Any]:
        if self._owns(row["aggressor"]):
            return row
        plot = msgspec.json.decode(row["document"], type=PairPlot)
        full = plot.timeline
        timeline = TimelinePoints(full.times, full.together, full.elsewhere, [None] * len(full.times), full.max_gap_s)
        return row | {"document": msgspec.json.encode(PairPlot(plot.signal, plot.resource, [], timeline)).decode()}

    def show_findings(self, findings: Findings) -> Findings:
        causes = {finding.id: self._show_finding(finding) for finding in findings.all_causes}
        new_ids = {old_id: finding.id for old_id, finding in causes.items()}
        for name, finding in causes.items():
            if isinstance(finding, Dependency):
                causes[name] = replace(finding, linked_id=new_ids.get(finding.linked_id, ""))
        own_steps = len(findings.team_plans[self._namespace.name])
        actions = {each.id: self._show_action(each, new_ids, is_own=each.rank <= own_steps) for each in findings.plan}
        plan = [replace(actions[each.id], alternatives=_show_alternatives(each, actions)) for each in findings.plan]
        # The culprit behind a foreign callee gets no alias.
        named = {identify_acceptance(finding)[1:3] for finding in findings.all_causes}
        acceptances = [
            replace(each, aggressor=self._rename(each.aggressor) if (each.victim, each.aggressor) in named else "")
            for each in findings.acceptances
        ]
        acceptances.sort(key=lambda each: (each.victim, each.aggressor, each.kind, each.id))
        inventory = findings.inventory and Inventory(**_read_fields(findings.inventory, visible_fields.INVENTORY))
        report = Findings(
            since=findings.since,
            until=findings.until,
            acceptances=acceptances,
            inventory=inventory,
            **_read_fields(findings, visible_fields.REPORT),
        )
        # The cluster's order depends on the traffic and the names of foreign workloads.
        report = rank_findings(report.with_causes(sorted(causes.values(), key=lambda finding: finding.subject)))
        risks = list(map(_show_risk, findings.risks))
        return replace(report, plan=_renumber_plan(plan, own_steps, report.findings), risks=risks)

    def show_incident(self, incident: Incident) -> Incident:
        # The stored order follows the lost time, which would reveal a foreign victim's traffic.
        victims = sorted(map(self._show_victim, incident.victims), key=lambda victim: victim.workload)
        # Foreign suspects are no findings, and their shares or order would split the sum of the neighbours' usage.
        suspects = [each for each in incident.suspects if self._owns(each.workload)]
        withheld = [_FOREIGN_SUSPECT] if suspects != incident.suspects else []
        return Incident(
            node=incident.node,
            resource=incident.resource,
            start=incident.start,
            end=incident.end,
            last_seen=incident.last_seen,
            cause=incident.cause,
            reason="Most of the excess usage came from neighbours." if incident.culprits else incident.reason,
            culprits=list(map(self._show_consumer, incident.culprits)),
            suspects=suspects,
            crowd=[each for each in incident.crowd if self._owns(each.workload)],
            above_request=[each for each in incident.above_request if self._owns(each.workload)],
            specific_cause=incident.specific_cause,
            origin=incident.origin if all(self._owns(each.workload) for each in incident.culprits) else "",
            steal=incident.steal,
            is_provisional=incident.is_provisional,
            victims=sort_victims(victims),
            not_cleared=list(filter(self._owns, incident.not_cleared)),
            caveats=withheld + incident.caveats,
            part=incident.part,
            plot=self._merge_bands(incident.plot) if incident.plot else None,
        )

    def _rename(self, workload: str) -> str:
        return workload if not workload or self._owns(workload) else make_alias(self._snapshot, workload)

    def _show_finding(self, finding: Finding) -> Finding:
        fields = _read_fields(finding, visible_fields.FINDING)
        own_roles = self._list_own_roles(finding)
        if "victim" not in own_roles:
            fields = _round_ratios(fields) | {"impact": None}  # It would reveal the share of affected requests.
        for role, workload in _read_fields(finding, (*_ROLES, "culprit")).items():
            fields[role] = self._rename(workload)
        for role, workloads in _read_fields(finding, ("underrequested", "suspects")).items():
            fields[role] = list(filter(self._owns, workloads))
        if isinstance(finding, Crowding):
            fields["members"] = list(map(self._rename, finding.members))
        if "victim" in own_roles:
            fields |= _read_fields(finding, visible_fields.OWN_LOSS)
        else:
            harm = _round_ratios(_read_fields(finding.harm, visible_fields.FOREIGN_HARM))
            fields["harm"] = Harm(**harm)
        if "aggressor" in own_roles and not isinstance(finding, SlowReplica | Dependency):
            fields["origin"] = finding.origin
        if isinstance(finding, SlowReplica):
            fields["detail"] = "the platform team can see what sets its node apart"
        elif isinstance(finding, NodeFinding):
            fields["detail"] = finding.detail
            fields["slowdown"] = None  # It is a mean over foreign victims too.
        if finding.proof:
            proof = self._show_proof(
                finding.proof, is_own=own_roles == _ROLES and not isinstance(finding, Dependency)
            )
            receipt = finding.receipt and redact_receipt(finding.receipt, proof, finding.victim)
            fields |= {"proof": proof, "change": proof.change, "receipt": receipt}
        return type(finding)(**fields)

    def _show_proof(self, proof: Proof, *, is_own: bool) -> Proof:
        """Keep the team's own change and measurements. The promise may come from the cluster's plan."""
        change = proof.change
        if not (self._owns(change.target) if change.target else is_own):
            description = "The change was made outside this namespace."
            change = KnownChange(kind=ChangeKind.REVISION, at=change.at, description=description)
        reliefs = [relief for relief in proof.reliefs if self._owns(relief.before.workload)]
        return Proof(
            change=change, verdict=proof.verdict, reason=proof.reason, reliefs=reliefs, is_apart=proof.is_apart
        )

    def _list_own_roles(self, finding: Finding) -> tuple[str, ...]:
        """Return the roles that no foreign workload has in a finding."""
        aggressors = [finding.aggressor] if isinstance(finding, NoisyNeighbour) else []
        sides = {"victim": [finding.victim], "aggressor": aggressors}
        return tuple(role for role in _ROLES if all(map(self._owns, sides[role])))

    def _show_action(self, action: Action, new_ids: dict[str, str], *, is_own: bool) -> Action:
        """Keep an action whole or withhold it, because a part of one was never checked for safety."""
        victims = list(filter(self._owns, action.victims))
        referral = Action(
            rank=action.rank,
            id=disguise(self._snapshot, action.id),
            requires=action.requires,
            kind=ActionKind.ASK_PLATFORM_TEAM,
            title=f"Ask the platform team about the harm to {', '.join(victims) or FOREIGN_WORKLOAD}.",
            reason="The plan for this involves something outside this namespace. Send them the link to this step.",
            victims=victims,
            finding_ids=[new_ids[name] for name in action.finding_ids if name in new_ids],
        )
        is_about_foreign_pair = any(new_ids.get(name) != name for name in action.finding_ids)
        if action.changes and not self._namespace.can_apply(action):
            return referral
        if action.changes and action.kind not in _RESIZE_ACTIONS and is_about_foreign_pair:
            return referral
        if is_own and victims == action.victims:
            return replace(referral, **_read_fields(action, visible_fields.OWN_ACTION))
        if not action.changes or action.kind not in _RESIZE_ACTIONS:
            return referral
        has_warnings = action.risks or action.notes
        targets = ", ".join(dict.fromkeys(change.target for change in action.changes))
        return replace(
            referral,
            kind=action.kind,
            title=f"Change the resources of {targets}.",
            reason=f"This reduces the harm to {', '.join(victims) or FOREIGN_WORKLOAD}.",
            reserved_cores=action.reserved_cores,
            restarts=action.restarts,
            changes=action.changes,
            notes=["It has warnings that only the platform team can read. Ask them first."] if has_warnings else [],
        )

    def _show_consumer(self, consumer: IncidentConsumer) -> IncidentConsumer:
        if self._owns(consumer.workload):
            return consumer
        return IncidentConsumer(self._rename(consumer.workload), consumer.share)

    def _show_victim(self, victim: IncidentVictim) -> IncidentVictim:
        if self._owns(victim.workload):
            return victim
        disruptions = [Disruption(each.at, each.harm, pod="") for each in victim.disruptions]
        return IncidentVictim(workload=self._rename(victim.workload), harm=victim.harm, disruptions=disruptions)

    def _merge_bands(self, plot: IncidentPlot) -> IncidentPlot:
        usage = {name: values for name, values in plot.usage.items() if self._owns(name) or name == NO_POD}
        if merged := [values for name, values in plot.usage.items() if name not in usage]:
            usage[OTHER_PODS] = [sum(values) for values in zip(*merged, strict=True)]
        return IncidentPlot(
            plot.times, usage, plot.capacity, [line for line in plot.harm if self._owns(line.workload)]
        )


def _renumber_plan(plan: Sequence[Action], own_steps: int, pairs: Sequence[NoisyNeighbour]) -> list[Action]:
    """Refer to the team's ranks, and sort the cluster's actions by them. Those require no other steps."""
    ranks = {pair.id: pair.rank for pair in pairs}
    actions = []
    for action in plan:
        resolved = sorted(ranks[name] for name in action.finding_ids if name in ranks)
        actions.append(replace(action, findings=resolved, finding_ids=sorted(action.finding_ids)))
    of_cluster = sorted(actions[own_steps:], key=lambda action: (not action.findings, action.findings, action.id))
    return [replace(action, rank=rank) for rank, action in enumerate(actions[:own_steps] + of_cluster, 1)]


def _show_risk(risk: Risk) -> Risk:
    """Keep a request for the team's workload. The reason against one can describe nodes and foreign workloads."""
    if risk.action and risk.action.changes:
        action = Action(victims=[], **_read_fields(risk.action, visible_fields.OWN_ACTION))
    else:
        title = "Ask the platform team whether a higher request is safe."
        action = Action(kind=ActionKind.ASK_PLATFORM_TEAM, title=title, reason="", victims=[])
    return Risk(risk.kind, risk.workload, risk.nodes, risk.text, action)


def _show_alternatives(action: Action, visible: Mapping[str, Action]) -> list[Alternative]:
    """Return the alternatives that the team can see, given its actions by their original IDs."""
    return [replace(each, id=visible[each.id].id) for each in action.alternatives if each.id in visible]


def _read_fields(record: msgspec.Struct, names: Collection[str]) -> dict[str, Any]:
    return {name: getattr(record, name) for name in record.__struct_fields__ if name in names}


def _round_ratios(fields: Mapping[str, Any]) -> dict[str, Any]:
    """Round to whole percent, because an exact quotient of two counts of requests reveals both."""
    return {name: round(value, 2) if isinstance(value, float) else value for name, value in fields.items()}


def _keep_columns(table: pa.Table, names: Collection[str]) -> pa.Table:
    """Return a table of the same schema in which all other columns are null."""
    columns = [table[each.name] if each.name in names else pa.nulls(len(table), each.type) for each in table.schema]
    return pa.table(columns, schema=table.schema)


def _encode_findings(cluster: str, findings: Findings) -> pa.Table:
    return pa.Table.from_pylist([{"cluster": cluster, "document": published.encode_plan(findings)}], TABLES["plans"])


def _encode_incidents(cluster: str, incidents: Iterable[Incident]) -> pa.Table:
    rows = []
    for incident in incidents:
        document = msgspec.json.encode(incident).decode()
        rows.append({"cluster": cluster, "id": incident.id, "last_seen": incident.last_seen, "document": document})
    return pa.Table.from_pylist(rows, TABLES["incidents"])
