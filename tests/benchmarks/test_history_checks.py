"""Generated histories are physically possible, and the rules notice wrong outputs."""

from collections import Counter
from collections.abc import Callable

import numpy as np
import pytest

from benchmarks.histories import checks
from benchmarks.histories.checks import Outputs, Truth, find_violations
from benchmarks.histories.product import Document
from pipeline.monitoring.counted_resources import CONNTRACK
from pipeline.node_timeline import NodeSeries as N
from pipeline.node_timeline import PodSeries as P
from testbed.sketches.cluster import CART, HOG, STEP_S, WEB, Key, PlantedHarm, to_time
from testbed.sketches.generator import draw_history, play_history

KEY = Key(WEB, HOG, "memory")
TRUTH = Truth([PlantedHarm(KEY, "oom_kill", "n1", 100)], set(), {WEB: 100}, {})
HARM = {"kills": 1, "evictions": None, "errors": None, "request_s": 100}


@pytest.mark.parametrize("seed", range(20))
def test_harm_occurs_on_full_nodes_and_nothing_exceeds_its_limit(seed: int) -> None:
    history = draw_history(seed)
    cluster = play_history(history)
    fullness = {}
    extra_s = 0.0
    for node in cluster.build():
        fullness[node.node, "compute"] = np.nansum(node[P.CPU], axis=0) / node[N.CORES]
        fullness[node.node, "memory"] = np.nansum(node[P.RSS] + node[P.CACHE], axis=0) / node[N.ALLOCATABLE]
        fullness[node.node, "conntrack"] = node[CONNTRACK.used] / node[CONNTRACK.limit]
        extra_s += np.nansum(node[P.REQUEST_TIME] - 0.04 * node[P.REQUESTS]) * STEP_S
        for pod, memory, cores in zip(node.pods, node[P.RSS], node[P.CPU], strict=True):
            assert np.nanmax(memory) <= pod.memory_limit
            assert not pod.has_cpu_limit or np.nanmax(cores) < 2.05
    assert np.max(list(fullness.values())).round(6) <= 1
    assert all(fullness[harm.node, harm.key.kind][harm.step] > 0.95 for harm in cluster.harms)
    inherited_s = history.has_caller * 20 * STEP_S * cluster.added_s[WEB].sum()  # It has 20 requests a second.
    assert extra_s - inherited_s == pytest.approx(sum(cluster.lost_s.values()), abs=500)  # The noise adds 144 ± 85 s.
    last_turn = max(story.turn for story in history.stories)
    for key in history.fixed:
        is_partial = key.kind == "compute" and any(story.residual for story in history.stories)
        last_harm = max(harm.step for harm in cluster.harms if harm.key == key)
        assert (last_harm >= last_turn) == is_partial


def build_report() -> Document:
    at = to_time(100).isoformat()
    finding = KEY._asdict() | {"id": "f", "resource": "memory", "state": "active", "severity": "critical"}
    finding |= {"incidents": ["i"], "obstacle": "", "harm": HARM, "slowdown": None}
    incident = {"id": "i", "node": "n1", "resource": "memory", "start": at, "culprits": [{"workload": HOG}]}
    incident["victims"] = [{"workload": WEB, "disruptions": [{"at": at, "harm": "oom_kill"}]}]
    return {
        "until": at,
        "problems": [{"id": "p", "is_current": True, "culprits": [HOG], "findings": []}],
        "alerts": [KEY._asdict() | {"problem": "p", "namespace": "shop", "summary": "", "ends_at": None}],
        "findings": [finding],
        "incidents": [incident],
        "other_causes": [],
        "neighbours": [{"victim": WEB, "verdict": "cleared", "workloads": [CART]}],
        "plan": [{"title": "Separate them.", "finding_ids": ["f"]}],
    }


@pytest.fixture
def outputs() -> Outputs:
    [finding] = build_report()["findings"]
    reports = {"scan": build_report(), "service": build_report()}
    return Outputs(reports, {"SQL": [finding]}, Counter(active=1), [finding["harm"] | {"victim": WEB}])


def test_right_outputs_break_no_rule(outputs: Outputs) -> None:
    assert find_violations(TRUTH, outputs) == {}


@pytest.mark.parametrize(
    ("section", "mistake", "rule"),
    [
        ("incidents", {"culprits": []}, checks.check_planted_truth),
        ("findings", {"aggressor": CART}, checks.check_planted_truth),
        ("findings", {"state": "fixed"}, checks.check_no_false_fix),
        ("findings", {"incidents": []}, checks.check_culprits_are_findings),
        ("neighbours", {"workloads": [HOG]}, checks.check_culprits_are_findings),
        ("findings", {"harm": HARM | {"kills": 2}}, checks.check_loss_adds_up),
        ("findings", {"harm": HARM | {"request_s": 200}}, checks.check_loss_adds_up),
        ("findings", {"harm": HARM | {"errors": 5}}, checks.check_loss_adds_up),
        ("plan", {"finding_ids": ["f", "unknown"]}, checks.check_plan_answers_findings),
        ("findings", {"state": "quiet"}, checks.check_outputs_agree),
    ],
)
def test_a_mistake_breaks_its_rule(outputs: Outputs, section: str, mistake: Document, rule: Callable) -> None:
    outputs.reports["scan"][section][0].update(mistake)
    assert rule.__name__ in find_violations(TRUTH, outputs)


def test_omissions_break_their_rules(outputs: Outputs) -> None:
    outputs.reports["scan"]["plan"].clear()
    outputs.exported_states.clear()
    assert list(find_violations(TRUTH._replace(fixed={KEY}, lost_s={WEB: 200}), outputs)) == [
        "check_planted_truth",
        "check_loss_adds_up",
        "check_plan_answers_findings",
        "check_outputs_agree",
    ]


@pytest.mark.parametrize("earlier", [{"aggressor": CART}, {"receipt": {"at": 0}}, {"may_alert": False}])
def test_a_training_that_reopens_a_finding_breaks_its_rule(outputs: Outputs, earlier: Document) -> None:
    [finding] = outputs.reports["service"]["findings"]
    finding |= {"receipt": None, "may_alert": True}
    assert find_violations(TRUTH, outputs._replace(untrained=[finding])) == {}
    violations = find_violations(TRUTH, outputs._replace(untrained=[finding | earlier]))
    assert list(violations) == ["check_training_reopens_nothing"]


@pytest.mark.parametrize("section", ["problems", "alerts"])
def test_an_alert_needs_a_problem_and_a_recent_kill_an_alert(outputs: Outputs, section: str) -> None:
    outputs.reports["service"][section] = []
    assert list(find_violations(TRUTH, outputs)) == ["check_alerts_follow_problems"]
