"""Follow a pod with a generated name from admission to the sums of the harm that was avoided."""

import msgspec
import pytest

from colocation_advisor.report.recommendation import format_decision, format_recommendation
from colocation_advisor.server.state.assumed_pods import AssumedPods
from colocation_advisor.server.webhook.admission_review import decode_review
from colocation_advisor.server.webhook.advisor import Advisor
from colocation_advisor.server.webhook.decider import Decider
from featurestore.store.engine.database import Store
from featurestore.store.tables import decisions
from featurestore.store.writes.decision_spool import Spool, flush_spool, get_decision
from rules.view.policy_settings import Policy
from testbed.fakes.admission_reviews import review as reviewed
from testbed.fakes.scenarios import NOW, Scenario, node, pod, running_pod
from tests.support.service import FixedState

SCENARIO = Scenario(
    [node("A"), node("B")],
    pods=[running_pod("batch", "A")],
    slowdowns={("hello", "batch"): {"slowdown": 0.5, "probability": 1.0}},
)


def test_observe_mode_records_the_harm_on_the_schedulers_node(tmp_path):
    manifest = pod("hello")
    manifest["metadata"] |= {"name": None, "generateName": "hello-7d9-"}
    review = decode_review(msgspec.json.encode(reviewed(manifest, uid="d1", namespace="ow"))).request
    decider = Decider(Advisor(FixedState(SCENARIO), Policy(mode="observe"), deadline=60.0), AssumedPods())
    store, spool = Store(tmp_path / "s.duckdb"), Spool(tmp_path / "spool")
    spool.append([decider.decide(review, NOW, dry_run=False).decision])
    spool.close()
    flush_spool(store, tmp_path / "spool")
    bind = (
        "INSERT INTO placements (cluster, uid, namespace, pod, node, started, last_seen, phase, labels)"
        " VALUES ('c1', 'u1', 'ow', 'hello-7d9-x2k4p', 'A', $now, $now, 'Running', '{}')"
    )
    store.write(lambda con: con.execute(bind, {"now": NOW}))
    store.write(lambda con: decisions.update_outcomes(con, NOW))
    [row] = store.read(decisions.summarize_outcomes).to_pylist()
    assert (row["mode"], row["estimated_pods"]) == ("observe", 1)
    assert (row["baseline_harm"], row["avoided_harm"]) == pytest.approx((0.25, -0.25))
    text = format_decision(store.read(lambda con: get_decision(con, "d1")))
    assert "ran on A" in text and text.endswith(format_recommendation(SCENARIO.advise(manifest, "observe")))
