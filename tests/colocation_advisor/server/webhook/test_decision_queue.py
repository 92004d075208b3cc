"""The decision queue is bounded, writes in batches, and writes no decision twice."""

from collections.abc import Sequence
from datetime import timedelta

import pytest
from msgspec import structs

from colocation_advisor.server.webhook import decision_log
from colocation_advisor.server.webhook.admission_review import AdmissionRequest, GroupVersionKind
from colocation_advisor.server.webhook.decision_log import DecisionQueue
from colocation_advisor.server.webhook.handler import AdmissionResult
from testbed.programs.waiting import wait_until
from tests.support.service import AT, make_decision


def _result(number: int) -> AdmissionResult:
    return make_decision(AdmissionRequest(uid=f"u-{number}", kind=GroupVersionKind("Pod")))


def test_pending_decisions_are_written_in_order_in_batches() -> None:
    batches: list[Sequence[AdmissionResult]] = []
    queue = DecisionQueue(batches.append, lambda _: None)
    assert all(queue(_result(number)) for number in range(2500))
    queue.flush()
    assert [len(batch) for batch in batches] == [1000, 1000, 500]
    assert [result.decision.decision for batch in batches for result in batch] == [
        f"u-{number}" for number in range(2500)
    ]
    queue.flush()
    assert batches[3:] == [[]]


def _large(namespace: str, days: int = 0) -> AdmissionResult:
    """Return a decision of about 10,200 bytes."""
    fields = {"namespace": namespace, "document": "x" * 10_000, "at": AT + timedelta(days=days)}
    return AdmissionResult(structs.replace(_result(0).decision, **fields), "none")


def test_full_queue_evicts_from_the_largest_namespace() -> None:
    written: list[AdmissionResult] = []
    lost: list[int] = []
    queue = DecisionQueue(written.extend, lost.append, max_bytes=55_000)
    for namespace in ("shop", *1000 * ["evil"], "shop"):
        queue(_large(namespace))
    queue.flush()
    assert [result.decision.namespace for result in written] == ["shop", "evil", "evil", "evil", "shop"]
    assert sum(lost) == 997
    assert queue.recent[0].decision.namespace == "shop"
    assert len(queue.recent) < 420  # 4 MiB


@pytest.mark.parametrize("name", ["evil", "invented-{}"])
def test_daily_quota_affects_only_its_namespace(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(decision_log, "DOCUMENT_QUOTA_BYTES", 20_000)
    monkeypatch.setattr(decision_log, "DECISION_QUOTA_BYTES", 25_000)
    written: list[AdmissionResult] = []
    queue = DecisionQueue(written.extend, lambda _: None, {"shop", "evil"}.__contains__)
    accepted = sum(queue(_large(name.format(number))) for number in range(100))
    assert 2 < accepted < 30
    assert queue(_large("shop")) and queue(_large(name, days=1))
    queue.flush()
    assert [bool(result.decision.document) for result in written] == [True] * 2 + [False] * (accepted - 2) + [
        True
    ] * 2


def test_failed_batch_is_reported_as_lost() -> None:
    lost: list[int] = []

    def fail(_batch: Sequence[AdmissionResult]) -> None:
        raise OSError("disk full")

    queue = DecisionQueue(fail, lost.append)
    queue(_result(1))
    queue(_result(2))
    with pytest.raises(OSError, match="disk full"):
        queue.flush()
    assert lost == [2]


def test_thread_writes_periodically_and_on_close() -> None:
    written: list[str] = []
    queue = DecisionQueue(
        lambda batch: written.extend(result.decision.decision for result in batch), lambda _: None, interval_s=0.01
    )
    queue.start()
    queue(_result(1))
    wait_until(lambda: written == ["u-1"])
    queue(_result(2))
    queue.close()
    assert written == ["u-1", "u-2"]
