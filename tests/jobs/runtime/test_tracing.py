"""Tests for OpenTelemetry tracing."""

import subprocess
import sys
import time
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from pydantic import SecretStr

from jobs import learn
from jobs.cli import main
from jobs.config import Settings, StoreSettings, TraceSettings
from jobs.runtime import tracing
from jobs.server.state.snapshot_loader import StateLoader
from pipeline.errors import BadInput
from tests.support.fake_cluster import fake_cluster
from tests.support.otlp import ReceivedSpan, Receiver, run_otlp_receiver

NOW = datetime(2026, 3, 1, 12, tzinfo=UTC)


@pytest.fixture(autouse=True)
def close_tracing() -> Iterator[None]:
    yield
    tracing.close()


@pytest.fixture
def receiver() -> Iterator[Receiver]:
    with run_otlp_receiver() as result:
        yield result


def find_span(receiver: Receiver, name: str) -> ReceivedSpan:
    [result] = [item for item in receiver.spans if item.name == name]
    return result


def test_span_is_exported_with_attributes_and_times(receiver: Receiver) -> None:
    headers = {"X-Tenant": SecretStr("the-tenants-secret")}
    before = time.time_ns()
    with (
        tracing.session(TraceSettings(endpoint=f"{receiver.url}/", headers=headers), "learn"),
        tracing.span("work", {"cluster": "c1"}) as set_attributes,
    ):
        set_attributes({"rows": 7, "share": 0.5, "full": True})
    span = find_span(receiver, "work")
    assert span.attributes == {"cluster": "c1", "rows": 7, "share": 0.5, "full": True}
    assert before <= span.start_ns <= span.end_ns <= time.time_ns()
    assert (span.resource["service.name"], span.resource["colocation.part"]) == ("colocation-advisor", "learn")
    assert not span.failed
    assert receiver.headers[0]["x-tenant"] == "the-tenants-secret"
    assert b"secret" not in b"".join(receiver.bodies)


def test_error_is_recorded_by_class_name_only(receiver: Receiver) -> None:
    with (
        pytest.raises(ValueError, match="pass"),
        tracing.session(TraceSettings(endpoint=receiver.url), "learn"),
        tracing.span("work", {}),
    ):
        raise ValueError("pass-word")
    span = find_span(receiver, "work")
    assert (span.failed, span.attributes) == (True, {"error.type": "ValueError"})
    assert b"pass-word" not in b"".join(receiver.bodies)


def test_ratio_zero_exports_nothing(receiver: Receiver) -> None:
    with tracing.session(TraceSettings(endpoint=receiver.url, ratio=0), "learn"), tracing.span("work", {}):
        pass
    assert receiver.spans == []


@pytest.mark.slow
def test_training_and_snapshot_reload_are_traced(receiver: Receiver, tmp_path: Path) -> None:
    settings = Settings(store=StoreSettings(path=tmp_path / "h.duckdb", snapshot=tmp_path / "snapshot"))
    with tracing.session(TraceSettings(endpoint=receiver.url), "learn"):
        result = learn.run_training(settings, "c1", now=lambda: NOW)
    attributes = find_span(receiver, "learn").attributes
    assert (attributes["cluster"], attributes["full"], attributes["activations"], attributes["model"]) == (
        "c1",
        False,
        0,
        result.model,
    )

    with tracing.session(TraceSettings(endpoint=receiver.url), "serve"):
        StateLoader(settings.store.snapshot, "c1", lambda snapshot, cluster, at: None)
    assert find_span(receiver, "snapshot swap").attributes == {"snapshot": result.snapshot}


@pytest.mark.slow
def test_a_command_sends_a_span_of_each_source(receiver: Receiver, tmp_path: Path) -> None:
    with fake_cluster(tmp_path, records=10) as cluster:
        with (cluster.home / "colocate.toml").open("a") as settings:
            settings.write(f'\n[trace]\nendpoint = "{receiver.url}"\n')
        done = cluster.colocate("collect", "nodes", "activations")
    assert done.returncode == 0, done.stderr
    attributes = find_span(receiver, "collect activations").attributes
    assert (attributes["outcome"], attributes["rows"], attributes["refused"], attributes["reason"]) == (
        "ok",
        10,
        0,
        "",
    )
    assert find_span(receiver, "collect nodes").resource["colocation.part"] == "collect"


def test_unavailable_receiver_does_not_fail_the_job(receiver: Receiver) -> None:
    receiver.unavailable = True
    settings = TraceSettings(endpoint=receiver.url, timeout=timedelta(seconds=0.5))
    with tracing.session(settings, "learn"), tracing.span("work", {}):
        pass
    assert receiver.spans == []


@pytest.mark.slow
def test_opentelemetry_is_not_imported_when_disabled() -> None:
    program = (
        "import sys\nimport jobs.collect, jobs.server.main\nfrom jobs.config import TraceSettings\n"
        "from jobs.runtime import tracing\nfrom jobs.server.middleware import trace_decisions\n"
        "from tests.support.service import FakeBackend\n"
        "tracing.start(TraceSettings(), 'serve')\n"
        "with tracing.span('work', {}) as set_attributes:\n    set_attributes({'rows': 1})\n"
        "tracing.record_finished_span('swap', 1.0, {})\n"
        "decide = object()\nassert trace_decisions(decide) is decide\nFakeBackend().app()\n"
        # Litestar imports the constants in opentelemetry.semconv if that package is installed.
        "print([n for n in sys.modules if n.startswith('opentelemetry.') and '.semconv' not in n])\n"
    )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout) == (0, "[]\n"), done.stderr


@pytest.mark.parametrize("arguments", [["collect"], ["learn"], ["serve"]], ids=" ".join)
def test_missing_extra_gives_one_line_error(
    arguments: list[str], monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    monkeypatch.chdir(tmp_path)
    for name in [name for name in sys.modules if name.startswith("opentelemetry.exporter")]:
        monkeypatch.delitem(sys.modules, name)
    monkeypatch.setitem(sys.modules, "opentelemetry.exporter", None)
    monkeypatch.setenv("COLOCATE_TRACE__ENDPOINT", "http://127.0.0.1:9")
    monkeypatch.setenv("COLOCATE_CLUSTERS", '[{"name": "c1", "prometheus": {"url": "http://127.0.0.1:9"}}]')
    assert main(arguments) == 2
    output = capsys.readouterr()
    assert (
        output.err.strip()
        == "colocate: trace.endpoint: requires the extra otel (in a checkout: pip install -e '.[otel]')"
    )
    assert list(tmp_path.iterdir()) == []


def test_missing_ca_file_is_bad_input(tmp_path: Path) -> None:
    with pytest.raises(BadInput, match=r"trace\.ca_file: .*nowhere: no such file"):
        tracing.check_settings(TraceSettings(endpoint="https://127.0.0.1:9", ca_file=tmp_path / "nowhere"))
