"""Tests for reloading TLS files while the server runs."""

import shutil
import socket
import ssl
from pathlib import Path

import httpx
import pytest

from jobs.runtime.tls import ReloadingContext
from pipeline.errors import BadInput
from testbed.fakes.admission_reviews import encode_json, review
from testbed.programs.certificate_authority import CertificateAuthority
from tests.support.service import FakeBackend, serve_app

pytestmark = pytest.mark.external("openssl")


def _subject(url: str, authority: CertificateAuthority) -> str:
    """Return the common name of the server's certificate."""
    parsed = httpx.URL(url)
    context = ssl.create_default_context(cafile=str(authority.certificate))
    with (
        socket.create_connection((parsed.host, parsed.port or 0)) as plain,
        context.wrap_socket(plain, server_hostname="127.0.0.1") as tls,
    ):
        certificate = tls.getpeercert()
    assert certificate is not None
    return dict(pair[0] for pair in certificate["subject"])["commonName"]


def _copy(pair: tuple[Path, Path], to: tuple[Path, Path]) -> None:
    for source, target in zip(pair, to, strict=True):
        shutil.copyfile(source, target)


def test_new_connections_use_renewed_certificate(tmp_path: Path) -> None:
    authority = CertificateAuthority(tmp_path / "ca")
    mounted = (tmp_path / "tls.crt", tmp_path / "tls.key")
    _copy(authority.issue("before"), mounted)
    context = ReloadingContext.from_files(*mounted, None)
    trust = ssl.create_default_context(cafile=str(authority.certificate))
    with serve_app(FakeBackend().app(), context) as url, httpx.Client(verify=trust) as kept_alive:
        assert _subject(url, authority) == "before"
        assert kept_alive.get(url + "/healthz").status_code == 200
        _copy(authority.issue("after"), mounted)
        assert context.refresh()
        assert not context.refresh()
        assert _subject(url, authority) == "after"
        assert kept_alive.get(url + "/healthz").status_code == 200


def test_incomplete_renewal_keeps_previous_certificate(tmp_path: Path) -> None:
    authority = CertificateAuthority(tmp_path / "ca")
    mounted = (tmp_path / "tls.crt", tmp_path / "tls.key")
    _copy(authority.issue("before"), mounted)
    after = authority.issue("after")
    context = ReloadingContext.from_files(*mounted, None)
    with serve_app(FakeBackend().app(), context) as url:
        shutil.copyfile(after[0], mounted[0])
        assert not context.refresh()
        assert _subject(url, authority) == "before"
        shutil.copyfile(after[1], mounted[1])
        assert context.refresh()
        assert _subject(url, authority) == "after"


def test_symlink_swap_is_detected(tmp_path: Path) -> None:
    authority = CertificateAuthority(tmp_path / "ca")
    for name in ("one", "two"):
        (tmp_path / name).mkdir()
        _copy(authority.issue(name), (tmp_path / name / "tls.crt", tmp_path / name / "tls.key"))
    link = tmp_path / "data"
    link.symlink_to("one")
    context = ReloadingContext.from_files(link / "tls.crt", link / "tls.key", None)
    with serve_app(FakeBackend().app(), context) as url:
        assert _subject(url, authority) == "one"
        fresh = tmp_path / "fresh"
        fresh.symlink_to("two")
        fresh.replace(link)
        assert context.refresh()
        assert _subject(url, authority) == "two"


def test_replaced_client_ca_is_no_longer_trusted(tmp_path: Path) -> None:
    old, new = CertificateAuthority(tmp_path / "old", "old-ca"), CertificateAuthority(tmp_path / "new", "new-ca")
    ca = tmp_path / "client-ca.crt"
    shutil.copyfile(old.certificate, ca)
    context = ReloadingContext.from_files(*old.issue("server"), ca)
    trust = ssl.create_default_context(cafile=str(old.certificate))
    trust.load_cert_chain(*old.issue("caller"))
    with serve_app(FakeBackend().app(client_ca=True), context) as url:
        with httpx.Client(verify=trust) as client:
            assert client.post(url + "/mutate", content=encode_json(review())).status_code == 200
        shutil.copyfile(new.certificate, ca)
        assert context.refresh()
        with httpx.Client(verify=trust) as client, pytest.raises(httpx.TransportError):
            client.post(url + "/mutate", content=encode_json(review()))


def test_unusable_files_give_one_line_error(tmp_path: Path) -> None:
    with pytest.raises(BadInput, match=r"serve\.tls_cert.*missing\.crt") as error:
        ReloadingContext.from_files(tmp_path / "missing.crt", tmp_path / "missing.key", None)
    assert "\n" not in str(error.value)
