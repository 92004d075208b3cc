"""Checks of `colocate doctor` on a replica's writer."""

from datetime import timedelta
from pathlib import Path

import msgspec
import pytest

from colocation_advisor.doctor import check_runner, endpoint_checks
from colocation_advisor.doctor.check_result import CheckResult
from jobs.config import ReplicaSettings, Settings, load_settings
from jobs.runtime import digest_headers
from pipeline.errors import BadInput
from testbed.fakes.http_server import ReceivedRequest, Reply, serve_http
from testbed.programs.certificate import make_certificate
from tests.colocation_advisor.doctor.test_check_runner import NOW


def check_writer(settings: Settings) -> list[CheckResult]:
    return list(endpoint_checks.check_writer(settings.replica))


def only_finding(**options: ReplicaSettings) -> tuple[str, str, str]:
    """Return the source, verdict and check of the only finding."""
    [finding] = check_writer(Settings.model_validate(options))
    return finding.source, finding.verdict, finding.check


def writer(request: ReceivedRequest) -> Reply:
    if request.headers.get("authorization") != "Bearer s3cret":
        return Reply(status=401)
    content = msgspec.json.encode([2, [], [], []])
    return Reply(content, headers=digest_headers.digest_headers(digest_headers.sha256_bytes(content)))


def test_unconfigured_peers_give_no_findings() -> None:
    assert check_writer(Settings()) == []


@pytest.fixture
def token_file(tmp_path: Path) -> Path:
    (tmp_path / "token").write_text("s3cret")
    return tmp_path / "token"


def test_writer_probe_uses_replica_token(token_file: Path) -> None:
    with serve_http(writer) as url:
        assert only_finding(replica=ReplicaSettings(writer=url, token_file=token_file))[1] == "ok"
        [finding] = check_writer(Settings(replica=ReplicaSettings(writer=url)))
    assert (finding.verdict, finding.said) == ("failed", f"{url}/v1/replication/control: status 401")
    assert "token" in finding.fix


def test_html_server_is_not_accepted_as_a_peer(tmp_path: Path) -> None:
    options = {"replica": {"writer": ""}}
    headers = {"Content-Type": "text/html; charset=utf-8"}
    with serve_http(lambda request: Reply("<html></html>", headers=headers)) as url:
        options["replica"]["writer"] = url
        findings = check_writer(Settings.model_validate(options))
    assert [(item.source, item.verdict) for item in findings] == [("writer", "failed")]
    assert findings[0].said == f"{url}/v1/replication/control: unexpected response from a different kind of server"


@pytest.mark.external("openssl")
def test_untrusted_certificate_is_reported(tmp_path: Path, token_file: Path) -> None:
    certificate, key = make_certificate(tmp_path)
    with serve_http(writer, (certificate, key)) as url:
        options = {"writer": url, "token_file": token_file}
        [finding] = check_writer(Settings(replica=ReplicaSettings.model_validate(options)))
        assert (finding.said, finding.fix) == (
            f"{url}/v1/replication/control: the certificate could not be verified: self-signed certificate",
            "set ca_file to the server's certificate authority",
        )
        assert only_finding(replica=ReplicaSettings.model_validate({**options, "ca_file": certificate}))[1] == "ok"


def test_silent_writer_times_out(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in ("colocation_advisor.doctor.endpoint_checks", "jobs.replica_sync"):
        monkeypatch.setattr(f"{module}.REQUEST_TIMEOUT", timedelta(milliseconds=100))
    with serve_http(lambda request: Reply(pause=0.6)) as url:
        options = ReplicaSettings.model_validate({"writer": url})
        [finding] = check_writer(Settings(replica=options))
    assert finding.said.endswith("timed out")


@pytest.mark.parametrize("what", ["two lines", "ключ", "missing"])
def test_invalid_token_file_is_named_without_its_content(tmp_path: Path, what: str) -> None:
    file = tmp_path / "token"
    if what != "missing":
        file.write_text("hidden\nhidden" if what == "two lines" else f"hidden{what}")
    [finding] = check_writer(Settings(replica=ReplicaSettings(writer="http://127.0.0.1:9", token_file=file)))
    assert (finding.verdict, finding.check) == ("failed", "settings")
    assert str(file) in finding.said
    assert "hidden" not in finding.said


def test_invalid_ca_file_is_named(tmp_path: Path) -> None:
    file = tmp_path / "ca"
    file.write_text("none")
    [finding] = check_writer(Settings.model_validate({"replica": {"writer": "https://127.0.0.1:9", "ca_file": file}}))
    assert (finding.check, finding.said) == (
        "settings",
        f"replica.ca_file: {file}: the file contains no certificates",
    )


@pytest.mark.parametrize("value", ["two\\nlines", "ключ", " before"])
def test_invalid_header_is_rejected_without_its_value(tmp_path: Path, value: str) -> None:
    group = "[[clusters]]\nname = 'c'\n[clusters.prometheus]\nurl = 'http://h'"
    file = tmp_path / "colocate.toml"
    file.write_text(f'{group}\nheaders = {{ X-Key = "hidden{value}hidden{" " if value[0] == " " else ""}" }}\n')
    with pytest.raises(BadInput, match="X-Key") as caught:
        load_settings(file)
    assert "hidden" not in str(caught.value)


def test_replica_is_not_advised_to_collect(tmp_path: Path, token_file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    with serve_http(writer) as url:
        settings = Settings(replica=ReplicaSettings(writer=url, token_file=token_file))
        finding: list[CheckResult] = list(check_runner.run_checks(settings, NOW))
    of_store = [item for item in finding if item.source == "store"]
    assert [(item.check, item.fix) for item in of_store] == [("snapshot", "see the writer below")]
    assert ("writer", "ok") in {(item.source, item.verdict) for item in finding}
