"""Assumed pods count until they are bound or expire."""

from jobs.server.state.assumed_pods import AssumedPods
from rules.view.view import AssumedPod


def _assumed_pod(name: str) -> AssumedPod:
    return AssumedPod(name, "n1", "guest/hello", {"cpu": 1.0})


def test_pod_is_assumed_until_forgotten() -> None:
    assumed = AssumedPods()
    assumed.add(_assumed_pod("d1"))
    assumed.add(_assumed_pod("d2"))
    before = assumed.changes
    assumed.forget("d1")
    assumed.forget("unknown")
    assert [pod.decision for pod in assumed.current()] == ["d2"]
    assert assumed.changes == before + 1


def test_assumed_pod_expires() -> None:
    clock = [0.0]
    assumed = AssumedPods(ttl_s=60.0, clock=lambda: clock[0])
    assumed.add(_assumed_pod("d1"))
    clock[0] = 59.9
    assert [pod.decision for pod in assumed.current()] == ["d1"]
    clock[0] = 60.0
    assert assumed.current() == []
    assert assumed.add(_assumed_pod("d2"))


def test_size_is_bounded() -> None:
    assumed = AssumedPods(max_size=1)
    assert assumed.add(_assumed_pod("d1"))
    assert not assumed.add(_assumed_pod("d2"))
    assert [pod.decision for pod in assumed.current()] == ["d1"]
