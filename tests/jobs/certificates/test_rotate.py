"""Certificates are good by openssl's and TLS' own judgement, and in ten years none in use is untrusted."""

import shutil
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
from tests.support.web import Reply, answering

NOW = datetime(2026, 11, 1, 12, tzinfo=UTC)
HOSTS = ("colocation-advisor.colocation-system.svc", "localhost")


def _made(now: datetime = NOW, kept: CertificateSet | None = None) -> CertificateSet:
    return rotate_certificates(kept or CertificateSet(), "test-ca", HOSTS, now)


def _written(directory: Path, pair: KeyPair, name: str) -> tuple[Path, Path]:
    certificate, key = directory / f"{name}.crt", directory / f"{name}.key"
    certificate.write_bytes(pair.certificate)
    key.write_bytes(pair.key)
    return certificate, key


def test_openssl_trusts_what_was_signed_for_its_hosts_and_nothing_else(tmp_path: Path) -> None:
    if shutil.which("openssl") is None:
        pytest.skip("not installed: openssl")
    kept = _made(datetime.now(UTC))
    assert kept.ca is not None and kept.server is not None
    ca, _ = _written(tmp_path, kept.ca, "ca")
    server, _ = _written(tmp_path, kept.server, "server")

    def verified(*more: str) -> bool:
        command = ["openssl", "verify", "-x509_strict", "-purpose", "sslserver", "-CAfile", str(ca), *more]
        return subprocess.run([*command, str(server)], capture_output=True, check=False).returncode == 0

    assert all(verified("-verify_hostname", host) for host in HOSTS)
    assert not verified("-verify_hostname", "elsewhere.svc")
    other, _ = _written(tmp_path, issue.issue_ca("other", NOW, SERVER_LIFETIME), "other")
    ca = other
    assert not verified()


def test_a_client_that_trusts_the_bundle_speaks_to_the_server(tmp_path: Path) -> None:
    kept = _made(datetime.now(UTC))
    assert kept.server is not None
    bundle = tmp_path / "bundle"
    bundle.write_bytes(issue.issue_ca("another", datetime.now(UTC), SERVER_LIFETIME).certificate + kept.trust_bundle)
    with answering(lambda _: Reply("yes"), _written(tmp_path, kept.server, "server")) as url:
        name = url.replace("127.0.0.1", "localhost")
        context = ssl.create_default_context(cafile=str(bundle))
        assert httpx.get(name, verify=context, trust_env=False).text == "yes"
        with pytest.raises(httpx.ConnectError, match="CERTIFICATE_VERIFY_FAILED"):
            httpx.get(name, verify=ssl.create_default_context(), trust_env=False)


def test_nothing_is_made_anew_before_it_is_due() -> None:
    kept = _made()
    assert _made(NOW + SERVER_LIFETIME * 0.66, kept) == kept
    later = _made(NOW + SERVER_LIFETIME * 0.67, kept)
    assert (later.ca, later.server == kept.server) == (kept.ca, False)


@pytest.mark.parametrize(
    "broken",
    [KeyPair(b"junk", b"junk"), None, issue.issue_ca("someone", NOW, SERVER_LIFETIME)],
    ids=["junk", "gone", "foreign"],
)
def test_a_certificate_that_cannot_be_used_is_replaced_and_the_ca_stays(broken: KeyPair | None) -> None:
    kept = _made()
    after = _made(NOW, replace(kept, server=broken))
    assert after.ca == kept.ca and after.ca is not None and after.server is not None
    assert issue.is_signed_by(after.server, after.ca)


def test_a_key_that_is_not_the_certificates_makes_all_anew() -> None:
    kept = _made()
    assert kept.ca is not None and kept.server is not None
    after = _made(NOW, replace(kept, ca=KeyPair(kept.ca.certificate, kept.server.key)))
    assert after.ca is not None and after.ca.certificate != kept.ca.certificate


def test_other_hosts_get_another_certificate() -> None:
    kept = _made()
    after = rotate_certificates(kept, "test-ca", [*HOSTS, "new.svc"], NOW)
    assert after.server is not None
    assert issue.dns_names(after.server) == {*HOSTS, "new.svc"}


def test_in_ten_years_of_looks_whatever_is_in_use_was_trusted_long_before() -> None:
    """What serves at each look is signed by a CA that was in the bundle at the look before; neither has expired.

    A CA of 1,825 days is followed at two thirds of it: by days 1,217 and 2,434, and again by 3,651.
    """
    step, kept, authorities, servers = timedelta(days=2), _made(), set(), set()
    trusted_before = kept.trust_bundle
    for number in range(1, int(2 * CA_LIFETIME / step)):
        now = NOW + number * step
        kept = _made(now, kept)
        assert kept.ca is not None and kept.server is not None
        assert kept.ca.certificate in trusted_before  # trusted since the last look, two days ago
        assert issue.is_signed_by(kept.server, kept.ca)
        for each in (kept.ca, kept.server):
            assert each.parsed.not_valid_before_utc <= now < each.parsed.not_valid_after_utc - SERVER_LIFETIME / 4
        trusted_before = kept.trust_bundle
        authorities.add(kept.ca.certificate)
        servers.add(kept.server.certificate)
    assert step >= CA_PROPAGATION_DELAY
    assert len(authorities) == 3
    assert len(servers) >= 10 * 365 // 62


def test_the_former_ca_stays_trusted_until_it_expires() -> None:
    old = _made()
    assert old.ca is not None
    due = NOW + CA_LIFETIME * 0.7
    coming = _made(due, old)
    assert (coming.ca, coming.next is None) == (old.ca, False)
    assert _made(due + CA_PROPAGATION_DELAY / 2, coming).ca == old.ca
    after = _made(due + CA_PROPAGATION_DELAY, coming)
    assert after.ca == coming.next
    assert old.ca.certificate in after.trust_bundle
    assert old.ca.certificate not in _made(NOW + CA_LIFETIME + CA_PROPAGATION_DELAY, after).trust_bundle
