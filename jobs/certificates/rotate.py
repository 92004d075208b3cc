"""Decide which certificates to renew.

A CA is rotated in stages. Its successor is trusted for a while before it signs anything, and the old CA stays trusted
until it expires. Every certificate in use therefore has a trusted CA at all times.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from typing import Final

from jobs.certificates.issue import KeyPair, dns_names, is_signed_by, issue_ca, issue_server_certificate

CA_LIFETIME = timedelta(days=5 * 365)
SERVER_LIFETIME = timedelta(days=90)
#: A certificate is renewed when less than this fraction of its lifetime remains.
RENEWAL_THRESHOLD: Final = 1 / 3
#: Time between trusting a new CA and using it. Mounted Secrets take minutes to update.
CA_PROPAGATION_DELAY: Final = timedelta(days=1)


@dataclass(frozen=True)
class CertificateSet:
    """An installation's current CA, its successor, the previous CA's certificate, and the server certificate."""

    ca: KeyPair | None = None
    next: KeyPair | None = None
    previous: bytes = b""
    server: KeyPair | None = None

    @property
    def trust_bundle(self) -> bytes:
        """PEM bundle of all CAs that clients must trust, starting with the current one."""
        certificates = [ca.certificate for ca in (self.ca, self.next) if ca is not None]
        return b"".join([*certificates, *([self.previous] if self.previous else [])])


def rotate_certificates(current: CertificateSet, name: str, hosts: Sequence[str], now: datetime) -> CertificateSet:
    """Return the certificates that should be in use at `now`.

    Malformed certificates are replaced. The result equals `current` if nothing is due. `name` is the common name for
    a new CA, and `hosts` are the server's host names.
    """
    ca = (
        current.ca
        if current.ca is not None and current.ca.is_consistent and current.ca.remaining_fraction(now) > 0
        else None
    )
    next_ca = current.next if ca is not None and current.next is not None and current.next.is_consistent else None
    previous = current.previous if _is_unexpired(current.previous, now) else b""
    if ca is None:
        ca = issue_ca(name, now, CA_LIFETIME)
    elif ca.remaining_fraction(now) < RENEWAL_THRESHOLD and next_ca is None:
        next_ca = issue_ca(name, now, CA_LIFETIME)
    elif next_ca is not None and next_ca.age(now) >= CA_PROPAGATION_DELAY:
        previous = ca.certificate
        ca = next_ca
        next_ca = None
    server = current.server
    if server is None or not _is_usable(server, ca, hosts, now):
        server = issue_server_certificate(ca, hosts, now, SERVER_LIFETIME)
    return replace(current, ca=ca, next=next_ca, previous=previous, server=server)


def _is_usable(server: KeyPair, ca: KeyPair, hosts: Sequence[str], now: datetime) -> bool:
    return (
        server.is_consistent
        and is_signed_by(server, ca)
        and dns_names(server) == set(hosts)
        and server.remaining_fraction(now) >= RENEWAL_THRESHOLD
    )


def _is_unexpired(certificate: bytes, now: datetime) -> bool:
    if not certificate:
        return False
    try:
        return KeyPair(certificate, b"").remaining_fraction(now) > 0
    except ValueError:
        return False
