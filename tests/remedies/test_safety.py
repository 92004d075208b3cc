"""Each safety rule stops a change that all the others would let through."""

from typing import Any

import pytest
from msgspec.structs import replace

from featurestore.records.findings import Findings, NoisyNeighbour
from remedies import safety
from remedies.model.pod_cpu import Amounts
from remedies.model.reservations import ContainerRequest
from remedies.model.scores import PREFERRED
from remedies.plan import build_state
from remedies.state import Blocked
from remedies.transition import Transition
from testbed.fakes.plan_clusters import (
    HOG,
    HOSTNAME,
    WEB,
    Json,
    autoscaler,
    budget,
    build_cluster,
    build_findings,
    container,
    edited,
    guaranteed,
    policy,
    usage,
    vertical_autoscaler,
    with_state,
    workload,
)

NODES = {"n1": "4", "n2": "4"}
JOB = "batch/cronjob/report"
FINDINGS = build_findings()
BY_DISK = replace(FINDINGS, findings=[replace(FINDINGS.findings[0], resource="disk")])
TWO_PODS = workload(WEB, NODES)
FOUR_PODS = workload(WEB, [*NODES, *NODES])
EXPENDABLE = workload(HOG, ["n1"], priority=-1)
KEDA = {"ownerReferences": [{"kind": "ScaledObject", "name": "web"}]}
OWN_REQUEST = {"resourceFieldRef": {"resource": "requests.cpu"}}
UNREADY = {"conditions": [{"type": "Ready", "status": "False"}]}
HOG_TERM = {"labelSelector": {"matchLabels": {"app": "hog"}}, "namespaces": ["batch"], "topologyKey": HOSTNAME}
AVOIDS_HOG = {"podAntiAffinity": {PREFERRED: [{"weight": 100, "podAffinityTerm": HOG_TERM}]}}
TO_N2 = {"nodeSelector": {HOSTNAME: "n2"}}


def change(
    name: str, *groups: list[Json], findings: Findings = FINDINGS, unreadable: str = "", **edit: Any
) -> Transition:
    cluster = with_state(build_cluster(NODES, *groups), unreadable=unreadable.split())
    return Transition(build_state(findings, cluster), name, **edit)


def rise(*groups: list[Json], to: tuple[float, ...] = (0.5,), **more: Any) -> Transition:
    return change(WEB, *groups, cpu={"app": Amounts(*to)}, **more)


def cut(*groups: list[Json], name: str = HOG, limit: float = 0, **more: Any) -> Transition:
    return change(name, *groups, cpu={"app": Amounts(0.05, limit)}, **more)


def eviction(*groups: list[Json], name: str = WEB, **more: Any) -> Transition:
    return change(name, *groups, evicted_from="n1", **more)


def limit_range(**bounds: str) -> list[Json]:
    return policy(
        "LimitRange", "shop", limits=[{"type": "Container"} | {key: {"cpu": value} for key, value in bounds.items()}]
    )


def quota(key: str, cores: str) -> list[Json]:
    return policy("ResourceQuota", "shop", hard={key: cores})


def move_next_to(other_cores: float) -> Transition:
    hog = replace(usage(HOG, 3), other_cores={"n1": 1.0, "n2": other_cores})
    return change(HOG, EXPENDABLE, findings=replace(FINDINGS, cpu_usage=[hog]), placement=TO_N2)


def rise_next_to_run(request: str) -> Transition:
    return rise(TWO_PODS, workload(JOB, [], container(request=request)), findings=build_findings(aggressor=JOB))


def reserve(*groups: list[Json], **more: Any) -> Transition:
    return change(WEB, TWO_PODS, *groups, request=ContainerRequest("app", "memory", 2**30), **more)


KILLED = Findings(findings=[NoisyNeighbour(victim=WEB, aggressor=HOG, resource="memory")])


def move_with_peak(gibibytes: int) -> Transition:
    peaks = {WEB: 2 * 2**30, HOG: gibibytes * 2**30}
    cluster = build_cluster(NODES, EXPENDABLE, workload(WEB, ["n2"]))
    return Transition(build_state(KILLED, cluster, peaks), HOG, placement=TO_N2)


BY_MEMORY = {"type": "Resource", "resource": {"name": "memory", "target": {"averageUtilization": 70}}}
UNSAFE = {
    safety.size_is_bounded: [
        lambda: rise(TWO_PODS, autoscaler(metrics=[BY_MEMORY] * 201)),
        lambda: rise(workload(WEB, NODES, initContainers=[{"name": f"init-{number}"} for number in range(200)])),
    ],
    safety.autoscalers_ignore_request: [
        lambda: reserve(vertical_autoscaler()),
        lambda: reserve(autoscaler(metrics=[BY_MEMORY])),
    ],
    safety.no_node_runs_out_of_memory: [lambda: move_with_peak(7)],
    safety.cut_needs_consent: [
        lambda: cut(workload(HOG, ["n1"], priority=0)),
        lambda: cut(edited(workload(HOG, ["n1"]), {"annotations": {safety.CONSENT_ANNOTATION: "false"}})),
    ],
    safety.cut_breaks_nothing: [
        lambda: cut(workload(HOG, ["n1"], guaranteed(), priority=-1), limit=0.05),
        lambda: cut(EXPENDABLE, autoscaler(HOG, metrics=[{"type": "External"}])),
        lambda: cut(workload(HOG, ["n1"], priority=-1, activeDeadlineSeconds=60)),
        lambda: cut(workload(JOB, ["n1"], priority=-1), name=JOB, findings=build_findings(aggressor=JOB)),
        lambda: cut(workload(HOG, ["n1"], container(env=[{"name": "N", "valueFrom": OWN_REQUEST}]), priority=-1)),
        lambda: cut(
            workload(HOG, ["n1"], priority=-1, volumes=[{"name": "v", "downwardAPI": {"items": [OWN_REQUEST]}}])
        ),
    ],
    safety.weight_needs_waiting: [
        lambda: rise(TWO_PODS, findings=build_findings(kind="unknown")),
        lambda: rise(TWO_PODS, findings=build_findings(["shop/deployment/other"])),
        lambda: cut(EXPENDABLE, findings=BY_DISK),
    ],
    safety.manifest_is_known: [lambda: change(WEB), lambda: Transition(build_state(FINDINGS, None), WEB)],
    safety.policies_are_readable: [
        lambda: reserve(unreadable="resourcequotas"),
        lambda: rise(TWO_PODS, unreadable="horizontalpodautoscalers"),
        lambda: rise(TWO_PODS, unreadable="resourcequotas"),
        lambda: rise(FOUR_PODS, unreadable="poddisruptionbudgets"),
        lambda: eviction(TWO_PODS, unreadable="poddisruptionbudgets"),
        lambda: cut(EXPENDABLE, unreadable="verticalpodautoscalers"),
    ],
    safety.pods_match_template: [lambda: rise(TWO_PODS[:2], workload(WEB, NODES, container(request="200m"))[2:])],
    safety.qos_class_stays: [lambda: rise(workload(WEB, NODES, guaranteed()), to=(0.1, 1))],
    safety.exclusive_cores_stay: [lambda: rise(workload(WEB, NODES, guaranteed("1")), to=(1.5, 1.5))],
    safety.scaling_threshold_stays: [
        lambda: rise(TWO_PODS, edited(autoscaler(), KEDA)),
        lambda: rise(workload(WEB, NODES, container(request=None)), autoscaler()),
    ],
    safety.vertical_autoscaler_agrees: [
        lambda: rise(TWO_PODS, vertical_autoscaler(maxAllowed={"cpu": "499m"})),
        lambda: rise(TWO_PODS, vertical_autoscaler(minAllowed={"cpu": "501m"})),
        lambda: rise(TWO_PODS, vertical_autoscaler(controlledValues="RequestsOnly"), to=(0.5, 1)),
    ],
    safety.disruption_budgets_hold: [
        lambda: rise(FOUR_PODS, budget(minAvailable="76%")),
        lambda: rise(FOUR_PODS, budget(maxUnavailable=0, selector={})),
        lambda: eviction(TWO_PODS, budget(minAvailable=2)),
        lambda: eviction(TWO_PODS, budget(minAvailable=1), budget(maxUnavailable=1)),
        lambda: eviction(TWO_PODS, [budget(minAvailable=1)[0] | {"status": {"observedGeneration": 1}}]),
    ],
    safety.one_replica_keeps_running: [
        lambda: rise(edited(TWO_PODS, strategy={"type": "Recreate"})),
        lambda: rise(edited(workload(WEB, ["n1"]), strategy={"rollingUpdate": {"maxSurge": 0}})),
        lambda: change("shop/statefulset/db", workload("shop/statefulset/db", ["n1"]), placement=TO_N2),
        lambda: eviction(workload(WEB, ["n1", "n1"])),
        lambda: eviction(TWO_PODS[:2], [TWO_PODS[2] | {"status": UNREADY}]),
    ],
    safety.eviction_loses_nothing: [
        lambda: eviction(workload(WEB, NODES, volumes=[{"name": "v", "emptyDir": {}}])),
        lambda: eviction(workload(JOB, NODES), name=JOB),
    ],
    safety.limit_ranges_allow: [
        lambda: reserve(policy("LimitRange", "shop", limits=[{"type": "Container", "max": {"memory": "900Mi"}}])),
        lambda: rise(TWO_PODS, limit_range(max="499m")),
        lambda: rise(TWO_PODS, limit_range(min="501m")),
        lambda: rise(TWO_PODS, limit_range(default="400m")),
        lambda: rise(TWO_PODS, limit_range(maxLimitRequestRatio="2"), to=(0.5, 1.1)),
    ],
    safety.quotas_allow: [
        lambda: reserve(quota("requests.memory", "2Gi")),
        lambda: rise(TWO_PODS, quota("cpu", "1499m")),
        lambda: rise(FOUR_PODS, quota("limits.cpu", "4999m"), to=(0.5, 1)),
        lambda: rise(TWO_PODS, quota("requests.cpu", "2"), autoscaler(maxReplicas=5)),
    ],
    safety.pods_can_move: [lambda: eviction(workload(WEB, NODES, container(ports=[{"hostPort": 80}])))],
    safety.no_pod_stays_pending: [lambda: rise(TWO_PODS, to=(4,))],
    safety.workloads_end_apart: [lambda: change(HOG, TWO_PODS, EXPENDABLE, placement=TO_N2, avoid=[WEB])],
    safety.separations_last: [
        lambda: rise(workload(WEB, ["n2"] * 4, affinity=AVOIDS_HOG), EXPENDABLE, to=(1.5,)),
    ],
    safety.replicas_stay_spread: [lambda: change(WEB, TWO_PODS, placement=TO_N2)],
    safety.aggressor_gains_no_cpu: [
        lambda: change(HOG, EXPENDABLE, cpu={"app": Amounts(0.1, 2)}),
        lambda: change(HOG, EXPENDABLE, cpu={"app": Amounts(0.8)}),
        lambda: change(
            HOG, EXPENDABLE, cpu={"app": Amounts(3)}, findings=replace(FINDINGS, cpu_usage=[usage(HOG, 3)])
        ),
    ],
    safety.no_node_gets_overfull: [lambda: move_next_to(1.5)],
    safety.room_remains_to_scale_out: [
        lambda: rise(TWO_PODS, autoscaler(maxReplicas=17)),
        lambda: rise(TWO_PODS, EXPENDABLE, autoscaler(HOG, maxReplicas=71)),
    ],
    safety.room_remains_to_roll_out: [
        lambda: rise(TWO_PODS, workload(HOG, NODES, container(request="1800m"))),
    ],
    safety.room_remains_for_runs: [lambda: rise_next_to_run("3600m")],
}

#: Changes just on the other side of those above.
SAFE = [
    lambda: cut(EXPENDABLE),
    lambda: cut(edited(workload(HOG, ["n1"]), {"annotations": {safety.CONSENT_ANNOTATION: "true"}})),
    lambda: cut(EXPENDABLE, vertical_autoscaler(HOG, "Off")),
    lambda: cut(EXPENDABLE, vertical_autoscaler(HOG, controlledResources=["memory"])),
    lambda: rise(TWO_PODS, unreadable="poddisruptionbudgets verticalpodautoscalers"),
    lambda: rise(workload(WEB, [], container(request=None)), TWO_PODS[1:], limit_range(defaultRequest="100m")),
    lambda: rise(workload(WEB, NODES, guaranteed()), to=(1, 1)),
    lambda: rise(TWO_PODS, edited(autoscaler(metrics=[{"type": "External"}]), KEDA)),
    lambda: rise(TWO_PODS, vertical_autoscaler(maxAllowed={"cpu": "500m"})),
    lambda: rise(FOUR_PODS, budget(minAvailable="75%")),
    lambda: rise(FOUR_PODS, budget(maxUnavailable="1%")),
    lambda: rise(FOUR_PODS, budget(maxUnavailable=0, selector=None)),
    lambda: rise(FOUR_PODS, budget("shop/deployment/other", maxUnavailable=0)),
    lambda: rise(workload(WEB, ["n1"]), budget(maxUnavailable=0)),
    lambda: eviction(FOUR_PODS, budget(maxUnavailable=1)),
    lambda: rise(TWO_PODS, limit_range(min="500m", max="1", maxLimitRequestRatio="2"), to=(0.5, 1)),
    lambda: rise(TWO_PODS, quota("cpu", "1500m")),
    lambda: rise(FOUR_PODS, quota("limits.cpu", "5"), to=(0.5, 1)),
    lambda: rise(TWO_PODS, quota("cpu", "2"), autoscaler(maxReplicas=100)),
    lambda: rise(TWO_PODS, autoscaler(maxReplicas=16)),
    lambda: rise(TWO_PODS, EXPENDABLE, autoscaler(HOG, maxReplicas=70)),
    lambda: rise(TWO_PODS, workload(HOG, NODES, container(request="1750m"))),
    lambda: rise(workload(WEB, ["n2"] * 4, affinity=AVOIDS_HOG), EXPENDABLE),
    lambda: move_next_to(1.3),
    lambda: move_with_peak(6),
    lambda: reserve(autoscaler(), vertical_autoscaler(controlledResources=["cpu"]), quota("requests.memory", "3Gi")),
    lambda: rise_next_to_run("3400m"),
]


def is_safe(transition: Transition) -> bool:
    try:
        return not safety.check_safety(transition)
    except Blocked:
        return False


def test_a_member_of_the_crowd_may_get_a_higher_limit() -> None:
    crowd = FINDINGS.with_causes([replace(each, is_in_crowd=True) for each in FINDINGS.findings])
    safety.aggressor_gains_no_cpu(change(HOG, EXPENDABLE, findings=crowd, cpu={"app": Amounts(0.1, 2)}))


def test_every_rule_has_cases() -> None:
    assert set(UNSAFE) == set(safety.SAFETY_RULES)


@pytest.mark.parametrize(("rule", "build"), [(rule, build) for rule, cases in UNSAFE.items() for build in cases])
def test_only_this_rule_stops_the_change(rule, build, monkeypatch: pytest.MonkeyPatch) -> None:
    transition = build()
    assert not is_safe(transition)
    monkeypatch.setattr(safety, "SAFETY_RULES", [each for each in safety.SAFETY_RULES if each is not rule])
    assert is_safe(transition)


@pytest.mark.parametrize("build", SAFE)
def test_safe_change_passes(build) -> None:
    assert safety.check_safety(build()) == []


@pytest.mark.parametrize(("zone_of_n3", "keeps_its_zones"), [("a", True), ("b", False)])
def test_replicas_may_leave_a_node_but_not_a_zone(zone_of_n3: str, keeps_its_zones: bool) -> None:
    zones = {"n1": "a", "n2": "b", "n3": zone_of_n3}
    cluster = build_cluster(dict.fromkeys(zones, "4"), TWO_PODS, EXPENDABLE, zones=zones)
    move = Transition(build_state(FINDINGS, cluster), WEB, placement={"affinity": AVOIDS_HOG})
    assert is_safe(move) == keeps_its_zones
