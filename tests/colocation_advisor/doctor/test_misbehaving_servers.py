"""`colocate doctor` gives one finding with a fix for each misbehaving server, and always terminates."""

import json
import socket
import ssl
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address
from pathlib import Path
from threading import Event, Thread

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID

from colocation_advisor.doctor import check_runner
from colocation_advisor.doctor.check_result import CheckResult
from jobs import config

Handler = Callable[[socket.socket, Event], None]
_HEAD = b"HTTP/1.1 200 OK\r\nContent-Type: application/json\r\n"


def _endless(peer: socket.socket, stopped: Event) -> None:
    peer.sendall(_HEAD + b"Transfer-Encoding: chunked\r\n\r\n")
    while not stopped.wait(0.002):
        peer.sendall(b"1000\r\n" + b"[" * 4096 + b"\r\n")


def _trickling(peer: socket.socket, stopped: Event) -> None:
    peer.sendall(_HEAD + b"Content-Length: 100000\r\n\r\n")
    while not stopped.wait(0.05):
        peer.sendall(b"[")


def _head_without_end(peer: socket.socket, stopped: Event) -> None:
    peer.sendall(_HEAD + b"X-Long: ")
    while not stopped.wait(0.05):
        peer.sendall(b"x")


def _silent(peer: socket.socket, stopped: Event) -> None:
    stopped.wait()


def _page(peer: socket.socket, stopped: Event) -> None:
    body = b"<!DOCTYPE html><title>Welcome</title>"
    peer.sendall(b"HTTP/1.1 200 OK\r\nContent-Type: text/html\r\nConnection: close\r\n")
    peer.sendall(b"Content-Length: %d\r\n\r\n%s" % (len(body), body))


def _redirecting(peer: socket.socket, stopped: Event) -> None:
    peer.sendall(b"HTTP/1.1 302 Found\r\nLocation: /again\r\nContent-Length: 0\r\nConnection: close\r\n\r\n")


def _other_protocol(peer: socket.socket, stopped: Event) -> None:
    peer.sendall(b"SSH-2.0-OpenSSH_9.2\r\n")


@contextmanager
def _serving(handler: Handler, certificate: Path | None = None) -> Iterator[str]:
    """Run `handler` for each request and yield the base URL. Use TLS if a certificate with its key is given."""
    stopped, context = Event(), None
    if certificate is not None:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(certificate)

    def one(peer: socket.socket) -> None:
        with suppress(OSError), peer:
            connection = peer if context is None else context.wrap_socket(peer, server_side=True)
            with connection:
                connection.recv(65536)
                handler(connection, stopped)

    with socket.create_server(("127.0.0.1", 0)) as server:

        def accept() -> None:
            with suppress(OSError):
                while not stopped.is_set():
                    Thread(target=one, args=(server.accept()[0],), daemon=True).start()

        Thread(target=accept, daemon=True).start()
        try:
            yield f"{'https' if certificate else 'http'}://127.0.0.1:{server.getsockname()[1]}"
        finally:
            stopped.set()


def _certificate(file: Path, until: timedelta) -> Path:
    """Write a self-signed certificate and key for 127.0.0.1 that expires after `until`."""
    name = "127.0.0.1"
    key, now = ec.generate_private_key(ec.SECP256R1()), datetime.now(UTC)
    subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])
    certificate_built = (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(subject)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - timedelta(days=60))
        .not_valid_after(now + until)
        .add_extension(x509.SubjectAlternativeName([x509.IPAddress(ip_address(name))]), critical=False)
        .sign(key, hashes.SHA256())
    )
    pem = serialization.Encoding.PEM
    private = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    file.write_bytes(certificate_built.public_bytes(pem) + private)
    return file


SOURCES = ("kubernetes", "prometheus", "openwhisk", "writer")


@pytest.fixture(autouse=True)
def short_writer_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in ("colocation_advisor.doctor.endpoint_checks", "jobs.replica_sync"):
        monkeypatch.setattr(f"{module}.REQUEST_TIMEOUT", timedelta(milliseconds=300))


def _run_doctor(directory: Path, url: str, trusted: Path | None = None) -> dict[str, list[CheckResult]]:
    """Point every source at `url`, and return the warnings and failures by source."""
    ca = f'ca_file = "{trusted}"' if trusted else ""
    kubeconfig = {
        "current-context": "c",
        "contexts": [{"name": "c", "context": {"cluster": "c", "user": "u"}}],
        "clusters": [
            {"name": "c", "cluster": {"server": url} | ({"certificate-authority": str(trusted)} if trusted else {})}
        ],
        "users": [{"name": "u", "user": {"token": "s3cret"}}],
    }
    (directory / "kubeconfig").write_text(json.dumps(kubeconfig), encoding="utf-8")
    file = directory / "colocate.toml"
    file.write_text(
        f"""
[store]
path = "{directory}/colocation.duckdb"
[[clusters]]
name = "edge"
[clusters.kubernetes]
kubeconfig = "{directory}/kubeconfig"
timeout = "300ms"
[clusters.prometheus]
url = "{url}"
timeout = "1s"
{ca}
token = "s3cret"
[clusters.openwhisk]
url = "{url}"
timeout = "300ms"
{ca}
namespaces = [{{name = "guest", key = "user:s3cret"}}, {{name = "other", key = "user:s3cret"}}]
[replica]
writer = "{url}"
{ca}
""",
        encoding="utf-8",
    )
    findings: dict[str, list[CheckResult]] = {}
    for item in check_runner.run_checks(config.load_settings(file), datetime.now(UTC)):
        assert "s3cret" not in f"{item.said}{item.fix}"
        if item.verdict != "ok" and item.source not in ("store", "learning"):
            findings.setdefault(item.source, []).append(item)
    return findings


@pytest.mark.parametrize(
    ("handler", "remedies"),
    [
        (_endless, {"raise timeout"}),
        (_trickling, {"raise timeout"}),
        (_head_without_end, {"raise timeout", "writer is running"}),
        (_silent, {"raise timeout", "writer is running"}),
        (_page, {"not the expected API"}),
        (_redirecting, {"the server redirects to"}),
        (_other_protocol, {"check the address"}),
    ],
)
@pytest.mark.slow
def test_each_misbehaving_source_gives_one_finding_with_a_fix(
    handler: Handler, remedies: set[str], tmp_path: Path
) -> None:
    with _serving(handler) as url:
        findings = _run_doctor(tmp_path, url)
    # This check reads only the status and headers, so a slow body does not affect it.
    headers_only = {"writer"} if handler in (_endless, _trickling) else set()
    assert set(findings) - headers_only == set(SOURCES) - headers_only
    for source in set(SOURCES) - headers_only:
        [one] = findings[source]
        assert (one.verdict, one.check) == ("failed", "reach"), one
        assert url in one.said
        assert any(item in one.fix for item in remedies), one


@pytest.mark.parametrize(
    ("days", "host", "is_trusted", "expected", "fix"),
    [
        (-1, "127.0.0.1", True, "certificate has expired", "renew the server's certificate"),
        (9, "127.0.0.1", False, "self-signed certificate", "authority"),
        (9, "localhost", True, "certificate is not valid for 'localhost'", "use a host name"),
    ],
)
def test_certificate_problems_are_reported_with_a_fix(
    days: int, host: str, is_trusted: bool, expected: str, fix: str, tmp_path: Path
) -> None:
    file = _certificate(tmp_path / "server.pem", timedelta(days=days))
    with _serving(_page, file) as url:
        findings = _run_doctor(tmp_path, url.replace("127.0.0.1", host), trusted=file if is_trusted else None)
    assert set(findings) == set(SOURCES)
    for source, source_findings in findings.items():
        [one] = source_findings
        assert (one.verdict, one.check) == ("failed", "reach"), one
        assert expected in one.said
        assert fix in one.fix
        assert ("kubeconfig" in one.fix) == (source == "kubernetes" and not is_trusted)
