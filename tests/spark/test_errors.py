"""Spark failures are reported in one line that names the cause, without stack traces."""

import socket
from pathlib import Path

import pytest

from colocation_advisor.cli import main
from colocation_advisor.cli.common import EXIT_BAD_INPUT
from featurestore.store.database import Store
from jobs.history.parquet_export import export_parquet
from tests.support.history import ingest_history, simulate_history


@pytest.fixture
def home(tmp_path: Path) -> Path:
    """A directory with a store and an export of one hour of cluster c1."""
    (tmp_path / "colocate.toml").write_text(f'[store]\npath = "{tmp_path}/history.duckdb"\n', encoding="utf-8")
    store = Store(tmp_path / "history.duckdb")
    ingest_history(store, simulate_history(hours=1, an_hour=5))
    export_parquet(store, tmp_path / "tables")
    return tmp_path


def learn_on_spark(home: Path, master: str, tables: object) -> int:
    command = ["learn", "--engine", "spark", "--master", master, "--from", str(tables)]
    return main(["--config", str(home / "colocate.toml"), *command])


def test_unreachable_master(home: Path, capsys: pytest.CaptureFixture[str]) -> None:
    with socket.socket() as bound:  # a port that nobody listens on
        bound.bind(("127.0.0.1", 0))
        url = f"spark://127.0.0.1:{bound.getsockname()[1]}"
        assert learn_on_spark(home, url, home / "tables") == EXIT_BAD_INPUT
    assert (
        capsys.readouterr()
        .err.splitlines()[-1]
        .endswith(f"--master {url}: cannot connect to the Spark master: Connection refused")
    )
    assert not (home / "history.snapshot").exists()


def test_missing_java(home: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", str(home))
    monkeypatch.delenv("JAVA_HOME", raising=False)
    assert learn_on_spark(home, "local[1]", home / "tables") == EXIT_BAD_INPUT
    assert "--engine spark: Java was not found in PATH" in capsys.readouterr().err.splitlines()[-1]


def test_java_home_takes_precedence_over_path(
    home: Path, capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("JAVA_HOME", str(home))
    assert learn_on_spark(home, "local[1]", home / "tables") == EXIT_BAD_INPUT
    [line] = capfd.readouterr().err.splitlines()
    assert f"Java was not found in JAVA_HOME ({home})" in line


def test_invalid_master_url(home: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert learn_on_spark(home, "sparkk://x", home / "tables") == EXIT_BAD_INPUT
    assert "--master sparkk://x: " in (message := capsys.readouterr().err.splitlines()[-1])
    assert "Could not parse Master URL" in message


def test_missing_export(home: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert learn_on_spark(home, "local[1]", home / "elsewhere") == EXIT_BAD_INPUT
    assert f"{home}/elsewhere: no activations of cluster 'c1'" in capsys.readouterr().err.splitlines()[-1]
    assert not (home / "history.snapshot").exists()


def test_unsupported_url(home: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert learn_on_spark(home, "local[1]", "s3a://history/tables") == EXIT_BAD_INPUT
    assert (
        "colocate: s3a://history/tables/windows: Unrecognized filesystem" in capsys.readouterr().err.splitlines()[-1]
    )


def test_invalid_parquet_file(home: Path, capsys: pytest.CaptureFixture[str]) -> None:
    path = sorted((home / "tables" / "activations").rglob("*.parquet"))[0]
    path.write_bytes(b"no table at all")
    assert learn_on_spark(home, "local[1]", home / "tables") == EXIT_BAD_INPUT
    assert path.name in capsys.readouterr().err.splitlines()[-1]
