"""Applications that compete for a resource learn which requirement is the cause."""

from rules.hpa.cluster_placement import place_applications
from rules.hpa.fleet_capacity import fleet_from_records
from rules.hpa.model import IntentGroup, Intents
from testbed.fakes import scenarios
from tests.support.requirements.intents import allocatable, consumer

GROUP = "projects/p/composite-apps/a/v/deployment-intent-groups/g"


def test_competition_for_one_gpu_names_the_consumer_and_the_requirement():
    cpu, gpu = allocatable("cpu", 1, mandatory=True), allocatable("nvidia.com/gpu", 1, mandatory=True)
    consumers = tuple(consumer(cpu, gpu, app=app, name=f"{app}-model", object=app) for app in "ab")
    intents = Intents({GROUP: IntentGroup(GROUP)}, ((GROUP, "a"), (GROUP, "b")), consumers)
    fleet = fleet_from_records({"edge": ([scenarios.node("n", **{"nvidia.com/gpu": 1})], [])})
    reasons = place_applications(intents, fleet).unsatisfied
    assert [(item.app, item.consumer, item.requirement) for item in reasons] == [
        ("a", "a-model", "r1"),
        ("b", "b-model", "r1"),
    ]
    assert "nvidia.com/gpu 1: competes with b" in reasons[0].message
