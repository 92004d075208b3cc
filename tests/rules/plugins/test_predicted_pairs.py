"""The terms that a recommendation offers for pairs that have not been measured."""

from tests.support.scenarios import Scenario, node, pod

NODES = [node("A"), node("B")]


def predicted(probability):
    return {"slowdown": 0.5, "probability": probability, "status": "predicted", "reason": "predicted"}


def profile(name, **probabilities):
    return {"interference_class": name, "class_source": "predicted" if probabilities else "measured", **probabilities}


def test_a_likely_pair_is_offered_outside_the_patch():
    pairs = {("f", "measured"): 0.5, ("f", "likely"): predicted(0.95), ("f", "doubtful"): predicted(0.85)}
    recommendation = Scenario(NODES, slowdowns=pairs).advise(pod("f"))
    assert (recommendation.avoided, recommendation.predicted.avoided) == (("measured",), ("likely",))
    assert {term["weight"] for term in recommendation.predicted.terms} == {1}
    assert "likely" in str(recommendation.predicted.terms)
    assert "likely" not in str((recommendation.patch, recommendation.affinity))


def test_measured_pairs_use_up_the_limit_first():
    pairs = {("f", "measured"): 0.5, ("f", "likely"): predicted(0.99)}
    recommendation = Scenario(NODES, slowdowns=pairs).advise(pod("f"), max_pairs=1)
    assert (recommendation.avoided, recommendation.predicted) == (("measured",), None)


def test_the_classes_predict_the_pairs_that_the_table_lacks():
    """With "loud", the probability is 0.95. With "unsure", it is 0.95 * 0.9."""
    summaries = {
        "new": profile("sensitive", sensitive_probability=0.95, noisy_probability=0.01),
        "loud": profile("noisy"),
        "unsure": profile("noisy", noisy_probability=0.9),
        "cleared": profile("noisy"),
        "old": profile("sensitive"),
    }
    cleared = {("new", "cleared"): {"slowdown": 0.0, "probability": 0.01}}
    scenario = Scenario(NODES, functions=tuple(summaries), summaries=summaries, slowdowns=cleared)
    assert scenario.advise(pod("new")).predicted.avoided == ("loud",)
    assert scenario.advise(pod("loud")).predicted.avoided == ("new",)
