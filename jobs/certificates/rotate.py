"""When which certificate is made anew: a decision over what is kept, at one moment.

A CA is followed by a *next* one in time, which everybody trusts for a while before anything is signed by it, and
stays trusted as the *former* one after that: at no moment is a certificate in use whose CA is not trusted.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from typing import Final

from jobs.certificates.issue import KeyPair, dns_names, is_signed_by, issue_ca, issue_server_certificate

CA_LIFETIME, SERVER_LIFETIME = timedelta(days=5 * 365), timedelta(days=90)
#: A certificate is renewed when less than this share of its life is left.
RENEWAL_THRESHOLD: Final = 1 / 3
#: How long a new CA is trusted before it signs: mounted secrets arrive minutes after they were written.
CA_PROPAGATION_DELAY: Final = timedelta(days=1)


@dataclass(frozen=True)
class CertificateSet:
    """What an installation has: the CA that signs, the *next* one, the *former* one's certificate, the server's."""

    ca: KeyPair | None = None
    next: KeyPair | None = None
    previous: bytes = b""
    server: KeyPair | None = None

    @property
    def trust_bundle(self) -> bytes:
        """Every CA that certificates in use may be signed by, as PEM, the one that signs first."""
        found = [each.certificate for each in (self.ca, self.next) if each is not None]
        return b"".join([*found, *([self.previous] if self.previous else [])])


def rotate_certificates(kept: CertificateSet, name: str, hosts: Sequence[str], now: datetime) -> CertificateSet:
    """Return what an installation with *kept* should have at *now*; equal to *kept* where nothing is due.

    What cannot be read is as if it were not there.
    """
    ca = kept.ca if kept.ca is not None and kept.ca.is_consistent and kept.ca.remaining_fraction(now) > 0 else None
    coming = kept.next if ca is not None and kept.next is not None and kept.next.is_consistent else None
    former = kept.previous if _is_unexpired(kept.previous, now) else b""
    if ca is None:
        ca = issue_ca(name, now, CA_LIFETIME)
    elif ca.remaining_fraction(now) < RENEWAL_THRESHOLD and coming is None:
        coming = issue_ca(name, now, CA_LIFETIME)
    elif coming is not None and coming.age(now) >= CA_PROPAGATION_DELAY:
        ca, coming, former = coming, None, ca.certificate
    server = kept.server
    if server is None or not _is_usable(server, ca, hosts, now):
        server = issue_server_certificate(ca, hosts, now, SERVER_LIFETIME)
    return replace(kept, ca=ca, next=coming, previous=former, server=server)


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
