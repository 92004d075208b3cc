"""What the snapshot of a team holds."""

import msgspec
import pytest

from diagnosis.findings.pair_plots import PairPlot, TimelinePoints
from diagnosis.problems.published import encode_plan, read_incidents, read_plan
from diagnosis.team_access.namespaces import Namespace, restrict_snapshot
from featurestore.records.actions import Action, ActionKind
from featurestore.records.finding_parts import Harm, WorstOccurrence
from featurestore.records.findings import Findings, NoisyNeighbour, SlowNode
from featurestore.records.incidents import HarmKind, Incident, IncidentConsumer, IncidentVictim
from featurestore.records.proofs import (
    ChangeKind,
    FixVerdict,
    KnownChange,
    Level,
    Proof,
    Reference,
    Relief,
    write_receipt,
)
from featurestore.records.verdicts import Signal
from featurestore.snapshot import Snapshot
from pipeline.monitoring.inventory import Exporter, Inventory
from remedies.safety import CONSENT_ANNOTATION
from testbed.fakes.snapshots import snapshot
from tests.support.services.sample_findings import UNTIL, WEB, hour_row, loss_row, pair, wait_row
from tests.support.services.sample_incidents import build_kill, incident_row

VICTIM = "bank/deployment/ledger"


def restrict(findings: Findings, namespace: str = "shop", **rows: list) -> Snapshot:
    model = snapshot(UNTIL, {"plans": [{"cluster": "c1", "document": encode_plan(findings)}], **rows})
    return restrict_snapshot(model, Namespace(model, "c1", namespace, is_strict=True))


def test_a_team_sees_the_blind_spots_but_no_foreign_namespace_or_cluster() -> None:
    shared = {"setup": "OpenShift", "blind_spots": {"conntrack": ["container_sockets"]}}
    inventory = Inventory(**shared, ignored={Exporter.NODE: "bank"}, remarks=['Only cluster="prod" was read.'])
    findings = read_plan(restrict(Findings(inventory=inventory)), "c1")
    assert findings.inventory == Inventory(**shared)


def view_victim(scale: int, namespace: str) -> dict[str, list]:
    """Scale the victim's traffic, latency and size, but not its relative harm."""
    change = KnownChange(
        kind=ChangeKind.SETTINGS,
        target=VICTIM,
        at=UNTIL,
        values={"request": (0.0, scale)},
        description=f"{scale} CPU",
    )
    levels = [Level(workload=VICTIM, signal=Signal.LATENCY, value=each * scale, usual=scale) for each in (2, 1.1)]
    before = Reference(request_rate=scale, levels=levels[:1])
    proof = Proof(change=change, verdict=FixVerdict.FIXED, reason="", before=before, reliefs=[Relief(*levels)])
    ratio = 0.03 + 0.001 / scale  # The last digits of a ratio depend on the traffic.
    receipt = write_receipt(proof, VICTIM, None)
    injury = IncidentVictim(workload=VICTIM, harm=[HarmKind.LATENCY], slow_requests=scale)
    finding = NoisyNeighbour(
        rank=1,
        victim=VICTIM,
        aggressor=WEB,
        slowdown=1.0,
        baseline_latency_s=scale,
        proof=proof,
        before=before,
        receipt=receipt,
        change=change,
        worst=WorstOccurrence(node="n1", culprit=IncidentConsumer(WEB, 1.0), injury=injury),
    )
    slow_node = SlowNode(node="n1", victim=VICTIM, request_s=scale, slowdown=ratio, proof=proof, receipt=receipt)
    own_node = SlowNode(node="n1", victim=WEB, slowdown=ratio)
    action = Action(
        kind=ActionKind.SEPARATE, title="", reason="", victims=[VICTIM], findings=[1], gain_s_per_day=scale
    )
    plot = PairPlot("latency", "cpu", [], TimelinePoints([0], [2 * scale], [scale], [1], 60))
    restricted = restrict(
        Findings(findings=[finding], other_causes=[slow_node, own_node], plan=[action]),
        namespace,
        pairs=[pair(VICTIM, WEB, 1.0, 0.99, activations=scale, effective_overlaps=scale)],
        pair_plots=[{"cluster": "c1", "victim": VICTIM, "aggressor": WEB, "document": msgspec.json.encode(plot)}],
        hourly_loss=[
            loss_row(VICTIM, WEB, 64 * scale**2, usual_s=scale, errors=scale),
            wait_row(VICTIM, WEB, 64 * scale, hours_ago=2),
            hour_row(VICTIM, "", cause="traffic", source="traffic", requests=scale),
            hour_row(VICTIM, "", cause="slow_node", node="n1", request_s=scale),
        ],
    )
    return {name: table.to_pylist() for name, table in restricted.tables.items()}


@pytest.mark.parametrize(
    ("namespace", "differing"), [("shop", set()), ("bank", {"plans", "pairs", "pair_plots", "hourly_loss"})]
)
def test_only_its_own_team_can_tell_a_large_victim_from_a_small_one(namespace: str, differing: set[str]) -> None:
    small = view_victim(1, namespace)
    large = view_victim(4, namespace)
    assert {name for name in small if small[name] != large[name]} == differing


def test_a_team_reads_its_plan_as_it_was_written() -> None:
    notes = [f"Set the annotation {CONSENT_ANNOTATION}."]
    action = Action(rank=1, kind=ActionKind.REDUCE_USAGE, title="", reason="", victims=[WEB], notes=notes)
    assert read_plan(restrict(Findings(team_plans={"shop": [action]})), "c1").plan[0].notes == notes


def test_the_id_of_an_incident_confirms_neither_its_culprit_nor_its_victim() -> None:
    victim = IncidentVictim(workload=VICTIM, harm=[HarmKind.OOM_KILL])
    assert build_kill(culprits=[IncidentConsumer(WEB, 1.0)], victims=[victim]).id == build_kill().id


@pytest.mark.parametrize("order", [(WEB, VICTIM), (VICTIM, WEB)])
def test_the_order_of_victims_does_not_tell_who_lost_more(order: tuple[str, str]) -> None:
    harm = {"harm": [HarmKind.LATENCY], "latency_s": (1, 2), "slow_requests": 5}
    incident = msgspec.structs.replace(
        build_kill(5), victims=[IncidentVictim(workload=name, **harm) for name in order]
    )
    [shown] = read_incidents(restrict(Findings(), incidents=[incident_row(incident)]), "c1")
    assert shown.victims[0].workload == WEB


def test_ranks_tell_nothing_about_other_namespaces() -> None:
    def view(own_rank: int, foreign_rank: int) -> Findings:
        own = NoisyNeighbour(rank=own_rank, victim=WEB, aggressor=VICTIM, slowdown=2.0)
        foreign = NoisyNeighbour(rank=foreign_rank, victim=VICTIM, aggressor=WEB, slowdown=1.0)
        pairs = sorted([own, foreign], key=lambda each: each.rank)
        action = Action(kind=ActionKind.SEPARATE, title="", reason="", victims=[])
        plan = [
            msgspec.structs.replace(action, id=each.id, findings=[each.rank], finding_ids=[each.id]) for each in pairs
        ]
        return read_plan(restrict(Findings(findings=pairs, plan=plan)), "c1")

    shown = view(40, 7)
    assert shown == view(2, 3)
    assert [(each.rank, each.slowdown) for each in shown.findings] == [(1, 2.0), (2, 1.0)]
    assert [action.findings for action in shown.plan] == [[1], [2]]


def test_an_aggressor_sees_only_the_rounded_slowdown_of_a_foreign_victim() -> None:
    def list_numbers(record: type[msgspec.Struct]) -> dict[str, float]:
        fields = msgspec.structs.fields(record)
        return {field.name: 76 / 827 for field in fields if field.type == float | None}

    harm = Harm(**list_numbers(Harm))
    finding = NoisyNeighbour(victim=VICTIM, aggressor=WEB, harm=harm, **list_numbers(NoisyNeighbour))
    model = snapshot(UNTIL, {"plans": [{"cluster": "c1", "document": encode_plan(Findings(findings=[finding]))}]})
    restricted = restrict_snapshot(model, Namespace(model, "c1", "shop", is_strict=True))
    [shown] = read_plan(restricted, "c1").findings
    of_harm = {name for name in list_numbers(Harm) if getattr(shown.harm, name)}
    assert of_harm == {"slowdown", "kills", "evictions", "restarts", "node_losses"}
    of_finding = {name: getattr(shown, name) for name in list_numbers(NoisyNeighbour) if getattr(shown, name)}
    assert of_finding == dict.fromkeys(("slowdown", "low", "high", "probability", "slow_request_increase"), 0.09)


@pytest.mark.parametrize(("victim", "aggressor"), [(WEB, VICTIM), (VICTIM, WEB)])
def test_a_change_to_a_pair_with_a_foreign_side_is_withheld(victim: str, aggressor: str) -> None:
    change = KnownChange(kind=ChangeKind.SETTINGS, at=UNTIL, description="", is_remedy=True)
    findings = Findings(findings=[NoisyNeighbour(victim=victim, aggressor=aggressor, change=change)])
    [shown] = read_plan(restrict(findings), "c1").findings
    assert shown.change is None


@pytest.mark.parametrize(("table", "column"), [("workload_summaries", "workload"), ("functions", "function")])
def test_a_profile_is_not_compared_with_those_of_other_teams(table: str, column: str) -> None:
    levels = dict.fromkeys(("cpu", "memory", "network", "disk"), "low") | {"dominant": "disk"}
    rows = {
        table: [{"cluster": "c1", column: WEB, "cpu_cores": 2.0, **levels}],
        "function_origins": [{"cluster": "c1", "function": WEB, "namespace": "shop"}],
    }
    [shown] = restrict(Findings(), **rows)[table].to_pylist()
    assert shown["cpu_cores"] == 2.0
    assert not any(shown[name] for name in levels)


def test_finding_of_a_node_counts_only_the_teams_harm() -> None:
    own = build_kill(60)
    foreign = build_kill(30, victims=[msgspec.structs.replace(own.victims[0], workload=VICTIM)])
    causes = [
        SlowNode(node="n1", victim=each.victims[0].workload, incidents=[each.id], disruptions=1, slowdown=0.4)
        for each in (own, foreign)
    ]
    rows = [incident_row(own), incident_row(foreign)]
    [shown] = read_plan(restrict(Findings(other_causes=causes), incidents=rows), "c1").other_causes
    assert (shown.incidents, shown.disruptions, shown.slowdown) == ([own.id], 1, None)


def test_a_shared_incident_without_a_cause_keeps_its_id() -> None:
    victims = [IncidentVictim(workload=name, harm=[HarmKind.OOM_KILL]) for name in (VICTIM, WEB)]
    incident = build_kill(5, resource=None, culprits=[], victims=victims)
    [shown] = read_incidents(restrict(Findings(), incidents=[incident_row(incident)]), "c1")
    assert shown.id == incident.id


def test_a_team_learns_only_that_there_are_foreign_suspects() -> None:
    own = IncidentConsumer(WEB, 0.1)

    def show(shares: dict[str, float]) -> Incident:
        suspects = [IncidentConsumer(f"other/deployment/{name}", share) for name, share in shares.items()]
        incident = build_kill(5, suspects=[*suspects, own])
        [shown] = read_incidents(restrict(Findings(), incidents=[incident_row(incident)]), "c1")
        return shown

    shown = show({"a": 0.6, "b": 0.3})
    assert shown == show({"c": 0.2})
    assert shown.suspects == [own]
    assert len(shown.caveats) == len(show({}).caveats) + 1


def test_loss_of_an_expired_function_is_hidden_from_the_namesake_of_its_openwhisk_namespace() -> None:
    loss = [loss_row("shop/resize", VICTIM, 60, source="activations"), loss_row(WEB, VICTIM, 60)]
    assert restrict(Findings(), hourly_loss=loss)["hourly_loss"]["victim"].to_pylist() == [WEB]
