"""Spark failures are reported in one line that names the cause, without stack traces."""

import socket
from pathlib import Path

import pytest

from colocation_advisor.cli import main
from colocation_advisor.cli.common import EXIT_BAD_INPUT
from featurestore.store.engine.database import Store
from interference.registry.snapshot_file import load_snapshot
from tests.support.functions.history import ingest_history, simulate_history


@pytest.fixture
def home(tmp_path: Path) -> Path:
    """A directory with a store of one hour of cluster c1."""
    (tmp_path / "colocate.toml").write_text(f'[store]\npath = "{tmp_path}/history.duckdb"\n', encoding="utf-8")
    store = Store(tmp_path / "history.duckdb")
    ingest_history(store, simulate_history(hours=1, an_hour=5))
    return tmp_path


def learn_on_spark(home: Path, master: str) -> int:
    command = ["learn", "--engine", "spark", "--master", master]
    return main(["--config", str(home / "colocate.toml"), *command])


def test_unreachable_master(home: Path, capsys: pytest.CaptureFixture[str]) -> None:
    with socket.socket() as bound:  # a port that nobody listens on
        bound.bind(("127.0.0.1", 0))
        url = f"spark://127.0.0.1:{bound.getsockname()[1]}"
        assert learn_on_spark(home, url) == EXIT_BAD_INPUT
    assert (
        capsys.readouterr()
        .err.splitlines()[-1]
        .endswith(f"Spark at {url}: cannot connect to the Spark master: Connection refused")
    )
    assert not load_snapshot(home / "history.snapshot").models


def test_missing_java(home: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", str(home))
    monkeypatch.delenv("JAVA_HOME", raising=False)
    assert learn_on_spark(home, "local[1]") == EXIT_BAD_INPUT
    assert "Java was not found in PATH" in capsys.readouterr().err.splitlines()[-1]


def test_java_home_takes_precedence_over_path(
    home: Path, capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("JAVA_HOME", str(home))
    assert learn_on_spark(home, "local[1]") == EXIT_BAD_INPUT
    [line] = capfd.readouterr().err.splitlines()
    assert f"Java was not found in JAVA_HOME ({home})" in line


def test_invalid_master_url(home: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert learn_on_spark(home, "sparkk://x") == EXIT_BAD_INPUT
    assert "Spark at sparkk://x: " in (message := capsys.readouterr().err.splitlines()[-1])
    assert "Could not parse Master URL" in message
