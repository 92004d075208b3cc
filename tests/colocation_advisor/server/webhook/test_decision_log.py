"""Reading stored decisions, also while a writer has locked the store."""

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta
from pathlib import Path
from typing import Any

import msgspec
import pytest

from colocation_advisor.server.webhook import decision_log
from colocation_advisor.server.webhook.decision_log import DecisionLog
from featurestore.store.engine.database import Store
from featurestore.store.tables.decisions import Decision
from featurestore.store.writes.decision_spool import Spool, flush_spool
from jobs.config import StoreSettings
from pipeline.errors import TemporaryError
from tests.support.service import AT


@contextmanager
def locked(store: Store) -> Iterator[None]:
    """Lock the store, as a long write does."""
    is_locked, done = threading.Event(), threading.Event()

    def work(_: Any) -> None:
        is_locked.set()
        done.wait(60)

    writer = threading.Thread(target=store.write, args=[work])
    writer.start()
    try:
        assert is_locked.wait(60)
        yield
    finally:
        done.set()
        writer.join(60)


@pytest.fixture
def log(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> DecisionLog:
    store, spool = Store(tmp_path / "db"), Spool(tmp_path / "handed")
    spool.append(
        [Decision(name, AT + timedelta(minutes=number), "c1", "ns", "p", "f", "prefer", "v", True, "patched",
                  {"reasons": [name]}) for number, name in enumerate(["d1", "d2"])]
    )  # fmt: skip
    spool.close()
    flush_spool(store, tmp_path / "handed")
    monkeypatch.setattr(decision_log, "STORE_TIMEOUT", timedelta(seconds=0.2))
    return DecisionLog(StoreSettings.model_validate({"path": tmp_path / "db"}))


def names(rows: Any) -> list[str]:
    return [row["decision"] for row in rows]


def test_locked_store_returns_the_previous_result_of_the_same_query(log: DecisionLog, tmp_path: Path) -> None:
    assert names(log.read({"cluster": "c1"}, 10)) == ["d2", "d1"]
    with locked(Store(tmp_path / "db")):
        assert names(log.read({"cluster": "c1"}, 10)) == ["d2", "d1"]
        assert names(log.read({"cluster": "c1"}, 1)) == []
        assert names(log.read({"cluster": "c2"}, 10)) == []
    assert names(log.read({"cluster": "c1"}, 1)) == ["d2"]


def test_get_returns_the_document_and_raises_if_the_store_is_locked(log: DecisionLog, tmp_path: Path) -> None:
    decision = log.get("d1")
    assert decision is not None
    assert (decision["at"], decision["mode"]) == (AT, "prefer")
    assert msgspec.json.decode(msgspec.json.encode(decision["document"])) == {"reasons": ["d1"]}
    assert log.get("d3") is None
    with locked(Store(tmp_path / "db")), pytest.raises(TemporaryError, match="db: locked by another process"):
        log.get("d1")


def test_missing_store_is_not_created(tmp_path: Path) -> None:
    log = DecisionLog(StoreSettings.model_validate({"path": tmp_path / "db"}))
    assert (log.read({}, 10), log.get("d1")) == ((), None)
    assert not (tmp_path / "db").exists()
