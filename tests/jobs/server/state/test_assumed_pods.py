"""Own recent decisions: they count until seen, and not for ever."""

from jobs.server.state.assumed_pods import AssumedPods
from rules.view.view import AssumedPod


def _reservation(name: str) -> AssumedPod:
    return AssumedPod(name, "n1", "guest/hello", {"cpu": 1.0})


def test_a_reservation_counts_until_its_pod_is_seen() -> None:
    book = AssumedPods()
    book.add(_reservation("d1"))
    book.add(_reservation("d2"))
    before = book.changes
    book.forget("d1")
    book.forget("never made")
    assert [one.decision for one in book.current()] == ["d2"]
    assert book.changes == before + 1


def test_a_reservation_expires() -> None:
    clock = [0.0]
    book = AssumedPods(ttl_s=60.0, clock=lambda: clock[0])
    book.add(_reservation("d1"))
    clock[0] = 59.9
    assert [one.decision for one in book.current()] == ["d1"]
    clock[0] = 60.0
    assert book.current() == []
    assert book.add(_reservation("d2"))


def test_there_is_only_so_much_room() -> None:
    book = AssumedPods(max_size=1)
    assert book.add(_reservation("d1"))
    assert not book.add(_reservation("d2"))
    assert [one.decision for one in book.current()] == ["d1"]
