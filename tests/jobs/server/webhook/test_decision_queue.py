"""The decision queue is bounded, writes in batches, and writes no decision twice."""

from collections.abc import Sequence

import pytest

from jobs.server.webhook.admission_review import AdmissionRequest, GroupVersionKind
from jobs.server.webhook.decision_log import DecisionQueue
from jobs.server.webhook.handler import AdmissionResult
from tests.support.service import make_decision, wait_until


def _result(number: int) -> AdmissionResult:
    return make_decision(AdmissionRequest(uid=f"u-{number}", kind=GroupVersionKind("Pod")))


def test_pending_decisions_are_written_in_order_in_batches() -> None:
    batches: list[Sequence[AdmissionResult]] = []
    queue = DecisionQueue(batches.append, lambda _: None, max_size=5000)
    assert all(queue(_result(number)) for number in range(2500))
    queue.flush()
    assert [len(batch) for batch in batches] == [1000, 1000, 500]
    assert [result.decision.decision for batch in batches for result in batch] == [
        f"u-{number}" for number in range(2500)
    ]
    queue.flush()
    assert batches[3:] == [[]]


def test_full_queue_drops_decisions_until_flushed() -> None:
    queue = DecisionQueue(lambda _: None, lambda _: None, max_size=2)
    assert [queue(_result(number)) for number in range(3)] == [True, True, False]
    queue.flush()
    assert queue(_result(4))
    assert [result.decision.decision for result in queue.recent] == ["u-0", "u-1", "u-2", "u-4"]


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
