"""Assumed pods count until they are bound or expire."""

from colocation_advisor.server.state.assumed_pods import AssumedPods
from rules.view.view import AssumedPod


def _assumed_pod(name: str) -> AssumedPod:
    return AssumedPod(name, "n1", "guest/hello", {"cpu": 1.0})


def test_pod_is_assumed_until_forgotten() -> None:
    assumed = AssumedPods()
    assumed.add("shop", _assumed_pod("d1"))
    assumed.add("shop", _assumed_pod("d2"))
    before = assumed.changes
    assumed.forget("shop", "d1")
    assumed.forget("shop", "unknown")
    assert [pod.decision for pod in assumed.current()] == ["d2"]
    assert assumed.changes == before + 1


def test_assumed_pod_expires() -> None:
    clock = [0.0]
    assumed = AssumedPods(ttl_s=60.0, clock=lambda: clock[0])
    assumed.add("shop", _assumed_pod("d1"))
    clock[0] = 59.9
    assert [pod.decision for pod in assumed.current()] == ["d1"]
    clock[0] = 60.0
    assert assumed.current() == []


def test_namespace_cannot_evict_or_forget_the_pods_of_another() -> None:
    assumed = AssumedPods(max_bytes=10_000)
    assumed.add("shop", _assumed_pod("first"))
    for number in range(100):
        assumed.add("evil", _assumed_pod(f"d{number}"))
    assumed.add("shop", _assumed_pod("last"))
    assumed.add("evil", AssumedPod("huge", "n1", "", {f"example.org/r{number}": 1.0 for number in range(100)}))
    assumed.forget("evil", "first")
    assert [pod.decision for pod in assumed.current()] == ["first", "last"]
