"""URLs as they may be shown, without user, password, query and fragment, in which a secret may stand; and what stands
in headers: dates, and plain characters.

What is wrong with a server's certificate, in OpenSSL's own words: they hold no address and no secret.
"""

import re
from datetime import UTC, datetime
from email.utils import parsedate_to_datetime
from typing import Final, NamedTuple
from urllib.parse import SplitResult, urlsplit, urlunsplit

from pipeline.errors import BadInput


def parse_base_url(field: str, url: str) -> SplitResult:
    """Parse an http or https base URL; `BadInput` names *field*, not the URL, which may hold a secret."""
    try:
        parts = urlsplit(url.strip())
        valid = parts.scheme in ("http", "https") and bool(parts.hostname) and parts.port != 0
        valid = valid and not any(character.isspace() for character in url.strip())
    except ValueError:
        valid = False
    if not valid:
        raise BadInput(f"{field}: not a URL of the form http(s)://HOST[:PORT][/PATH]")
    return parts


def without_credentials(parts: SplitResult) -> str:
    """The URL of *parts* without credentials, query and fragment, and without a slash at its end."""
    host = parts.netloc.rpartition("@")[2]
    return urlunsplit((parts.scheme, host, parts.path.rstrip("/"), "", ""))


def parse_http_date(text: str | None) -> datetime | None:
    """Read a ``Date`` header; None where there is none or it is no date."""
    try:
        found = parsedate_to_datetime(text) if text else None
    except ValueError:
        return None
    return found if found is None or found.tzinfo else found.replace(tzinfo=UTC)


def one_line(text: str, limit: int = 200) -> str:
    """A source's own words in one line of at most *limit* characters."""
    line = " ".join(text.split())
    return line if len(line) <= limit else line[: limit - 1] + "…"


def is_header_safe(text: str) -> bool:
    """Say whether *text* is one line of characters that a header can hold."""
    return text.isascii() and text.isprintable()


_VERIFY_FAILURE: Final = re.compile(r"certificate verify failed: ([^()]{1,200}) \(_ssl")
_EXPIRED: Final = ("has expired", "not yet valid")


class CertificateProblem(NamedTuple):
    """A stable word for the reason, and what is wrong."""

    reason: str
    message: str

    @property
    def hint(self) -> str:
        """What is wrong, and the setting that helps where the authority is not known."""
        return f"{self.message} (ca_file names its authority)" if self.reason == "tls" else self.message


def find_certificate_problem(error: Exception) -> CertificateProblem | None:
    """Return why *error*, of any HTTP library, says that a certificate was not accepted; None where it says no such
    thing. The reason is ``tls_expired``, ``tls_name`` or, where the authority is not known, ``tls``."""
    found = _VERIFY_FAILURE.search(str(error))
    if found is None:
        return None
    why = found[1].strip()
    reason = "tls_expired" if any(each in why for each in _EXPIRED) else "tls_name" if "mismatch" in why else "tls"
    return CertificateProblem(reason, f"the certificate could not be verified: {why}")
