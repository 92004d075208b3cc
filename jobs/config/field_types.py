"""Validated field types for settings: durations, sizes, files, URLs, secrets and headers."""

import re
from datetime import timedelta
from pathlib import Path
from typing import Annotated

from pydantic import AfterValidator, BaseModel, BeforeValidator, ConfigDict, SecretStr

from pipeline.clients.http_helpers import is_header_safe, parse_base_url
from pipeline.errors import BadInput
from pipeline.objects.quantity import parse_quantity
from pipeline.times import parse_duration

_MAX_DURATION = timedelta(days=36525)


def _check_duration(value: timedelta) -> timedelta:
    if value <= timedelta(0):
        raise ValueError("must be longer than zero")
    if value > _MAX_DURATION:
        raise ValueError("must be no longer than 100 years")
    return value


Duration = Annotated[timedelta, BeforeValidator(parse_duration), AfterValidator(_check_duration)]


def parse_size(text: str, disk_bytes: int) -> int:
    """Convert a size such as ``16Gi``, ``500MB`` or ``80%`` of a disk to bytes, or raise `ValueError`."""
    is_share = text.endswith("%")
    quantity = parse_quantity(text.replace(" ", "").removesuffix("%" if is_share else "B"))
    if quantity is None or quantity.value < 1 or (is_share and quantity.value > 100):
        raise ValueError("must be a size such as 16Gi or 500MB, or a share of the disk such as 80%")
    return min(int(quantity.value * disk_bytes / 100 if is_share else quantity.value), 2**62)


def _check_size(value: object) -> str:
    parse_size(str(value), 0)
    return str(value)


Size = Annotated[str, BeforeValidator(_check_size)]


def _check_file_name(value: Path) -> Path:
    if "\0" in str(value) or value == Path():
        raise ValueError("is not a valid file name")
    return value


File = Annotated[Path, AfterValidator(_check_file_name)]


def base_url_validator(credentials_hint: str) -> AfterValidator:
    """Return a validator for a base URL. Its messages never quote the URL, which may contain a secret.

    Args:
        credentials_hint: Advice to show if the URL contains a user name or password.
    """

    def check(url: str) -> str:
        try:
            parts = parse_base_url("url", url)
        except BadInput:
            raise ValueError("must be http(s)://HOST[:PORT][/PATH]") from None
        if "@" in parts.netloc:
            raise ValueError(f"must not contain a user name or password: {credentials_hint}")
        if parts.query or parts.fragment:
            raise ValueError("must be http(s)://HOST[:PORT][/PATH], without a query")
        return url.strip()

    return AfterValidator(check)


def _check_not_blank(value: SecretStr) -> SecretStr:
    if not value.get_secret_value().strip():
        raise ValueError("must not be empty; remove the setting to run without a token")
    return value


#: An empty token usually comes from an unset variable. It must not silently disable authentication.
Secret = Annotated[SecretStr, AfterValidator(_check_not_blank)]


def _check_printable(value: SecretStr) -> SecretStr:
    if not is_header_safe(value.get_secret_value()):
        raise ValueError("must be a single line of printable ASCII characters")
    return value


#: A token that is sent in a header.
BearerToken = Annotated[SecretStr, AfterValidator(_check_printable)]

_HEADER_NAME = re.compile(r"[!#$%&'*+.^_`|~0-9A-Za-z-]+")


def _check_headers(value: dict[str, SecretStr]) -> dict[str, SecretStr]:
    for name, secret in value.items():
        header_value = secret.get_secret_value()
        if not _HEADER_NAME.fullmatch(name):
            raise ValueError(f"{name!r} is not a valid header name")
        if not is_header_safe(header_value) or header_value != header_value.strip():
            raise ValueError(f"{name}: the value must be a single line of printable ASCII characters")
    return value


Headers = Annotated[dict[str, SecretStr], AfterValidator(_check_headers)]

#: Syntax of a Kubernetes label key, and of its domain prefix.
LABEL_KEY_PATTERN = r"^([a-z0-9]([-a-z0-9.]{0,251}[a-z0-9])?/)?[A-Za-z0-9]([-A-Za-z0-9_.]{0,61}[A-Za-z0-9])?$"
DOMAIN_PATTERN = r"^[a-z0-9]([-a-z0-9.]{0,251}[a-z0-9])?$"


class SettingsGroup(BaseModel):
    """Base class for immutable groups of settings. Unknown fields are errors."""

    model_config = ConfigDict(extra="forbid", frozen=True)
