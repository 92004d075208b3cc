"""Certificates pass OpenSSL and TLS verification, and stay trusted through ten years of rotation."""

import ssl
import subprocess
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path

import httpx
import pytest

from jobs.certificates import issue
from jobs.certificates.issue import KeyPair
from jobs.certificates.rotate import (
    CA_LIFETIME,
    CA_PROPAGATION_DELAY,
    SERVER_LIFETIME,
    CertificateSet,
    rotate_certificates,
)
from testbed.fakes.http_server import Reply, serve_http

NOW = datetime(2026, 11, 1, 12, tzinfo=UTC)
HOSTS = ("colocation-advisor.colocation-system.svc", "localhost")


def _rotate(now: datetime = NOW, certificates: CertificateSet | None = None) -> CertificateSet:
    return rotate_certificates(certificates or CertificateSet(), "test-ca", HOSTS, now)


def _write_pair(directory: Path, pair: KeyPair, name: str) -> tuple[Path, Path]:
    certificate, key = directory / f"{name}.crt", directory / f"{name}.key"
    certificate.write_bytes(pair.certificate)
    key.write_bytes(pair.key)
    return certificate, key


@pytest.mark.external("openssl")
def test_openssl_accepts_certificate_only_for_its_hosts_and_ca(tmp_path: Path) -> None:
    certificates = _rotate(datetime.now(UTC))
    assert certificates.ca is not None and certificates.server is not None
    ca, _ = _write_pair(tmp_path, certificates.ca, "ca")
    server, _ = _write_pair(tmp_path, certificates.server, "server")

    def verified(*more: str) -> bool:
        command = ["openssl", "verify", "-x509_strict", "-purpose", "sslserver", "-CAfile", str(ca), *more]
        return subprocess.run([*command, str(server)], capture_output=True, check=False).returncode == 0

    assert all(verified("-verify_hostname", host) for host in HOSTS)
    assert not verified("-verify_hostname", "elsewhere.svc")
    other, _ = _write_pair(tmp_path, issue.issue_ca("other", NOW, SERVER_LIFETIME), "other")
    ca = other
    assert not verified()


def test_client_with_trust_bundle_connects(tmp_path: Path) -> None:
    certificates = _rotate(datetime.now(UTC))
    assert certificates.server is not None
    bundle = tmp_path / "bundle"
    bundle.write_bytes(
        issue.issue_ca("another", datetime.now(UTC), SERVER_LIFETIME).certificate + certificates.trust_bundle
    )
    with serve_http(lambda _: Reply("yes"), _write_pair(tmp_path, certificates.server, "server")) as url:
        name = url.replace("127.0.0.1", "localhost")
        context = ssl.create_default_context(cafile=str(bundle))
        assert httpx.get(name, verify=context, trust_env=False).text == "yes"
        with pytest.raises(httpx.ConnectError, match="CERTIFICATE_VERIFY_FAILED"):
            httpx.get(name, verify=ssl.create_default_context(), trust_env=False)


def test_certificate_is_renewed_only_when_due() -> None:
    certificates = _rotate()
    assert _rotate(NOW + SERVER_LIFETIME * 0.66, certificates) == certificates
    later = _rotate(NOW + SERVER_LIFETIME * 0.67, certificates)
    assert (later.ca, later.server == certificates.server) == (certificates.ca, False)


@pytest.mark.parametrize(
    "broken",
    [KeyPair(b"junk", b"junk"), None, issue.issue_ca("someone", NOW, SERVER_LIFETIME)],
    ids=["junk", "gone", "foreign"],
)
def test_invalid_server_certificate_is_replaced_and_ca_is_kept(broken: KeyPair | None) -> None:
    certificates = _rotate()
    after = _rotate(NOW, replace(certificates, server=broken))
    assert after.ca == certificates.ca and after.ca is not None and after.server is not None
    assert issue.is_signed_by(after.server, after.ca)


def test_ca_with_mismatched_key_is_replaced() -> None:
    certificates = _rotate()
    assert certificates.ca is not None and certificates.server is not None
    after = _rotate(NOW, replace(certificates, ca=KeyPair(certificates.ca.certificate, certificates.server.key)))
    assert after.ca is not None and after.ca.certificate != certificates.ca.certificate


def test_changed_hosts_get_new_certificate() -> None:
    certificates = _rotate()
    after = rotate_certificates(certificates, "test-ca", [*HOSTS, "new.svc"], NOW)
    assert after.server is not None
    assert issue.dns_names(after.server) == {*HOSTS, "new.svc"}


@pytest.mark.slow
def test_ca_is_trusted_before_use_over_ten_years() -> None:
    """The signing CA was already in the bundle at the previous check, and no certificate has expired.

    A CA lasts 1,825 days and gets a successor after two thirds of that: on days 1,217, 2,434 and 3,651.
    """
    step, certificates, authorities, servers = timedelta(days=2), _rotate(), set(), set()
    trusted_before = certificates.trust_bundle
    for number in range(1, int(2 * CA_LIFETIME / step)):
        now = NOW + number * step
        certificates = _rotate(now, certificates)
        assert certificates.ca is not None and certificates.server is not None
        assert certificates.ca.certificate in trusted_before  # trusted since the previous check, two days ago
        assert issue.is_signed_by(certificates.server, certificates.ca)
        for pair in (certificates.ca, certificates.server):
            assert pair.parsed.not_valid_before_utc <= now < pair.parsed.not_valid_after_utc - SERVER_LIFETIME / 4
        trusted_before = certificates.trust_bundle
        authorities.add(certificates.ca.certificate)
        servers.add(certificates.server.certificate)
    assert step >= CA_PROPAGATION_DELAY
    assert len(authorities) == 3
    assert len(servers) >= 10 * 365 // 62


def test_previous_ca_stays_trusted_until_it_expires() -> None:
    old = _rotate()
    assert old.ca is not None
    due = NOW + CA_LIFETIME * 0.7
    staged = _rotate(due, old)
    assert (staged.ca, staged.next is None) == (old.ca, False)
    assert _rotate(due + CA_PROPAGATION_DELAY / 2, staged).ca == old.ca
    after = _rotate(due + CA_PROPAGATION_DELAY, staged)
    assert after.ca == staged.next
    assert old.ca.certificate in after.trust_bundle
    assert old.ca.certificate not in _rotate(NOW + CA_LIFETIME + CA_PROPAGATION_DELAY, after).trust_bundle
