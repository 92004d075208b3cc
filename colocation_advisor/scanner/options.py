"""The options of a scan, and their validation."""

import re
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from typing import Final

from pipeline.clients.http_helpers import CloudAuth, is_header_safe, parse_base_url
from pipeline.collectors.windows.survey import QueryOptions
from pipeline.errors import BadInput
from pipeline.file_io import read_text
from pipeline.monitoring.latency_families import define_family

MAX_DAYS: Final = 366


@dataclass(frozen=True, slots=True)
class ScanSettings:
    """The connection, period and filters of a scan.

    Attributes:
        url: Address of Prometheus. If None, it is found and reached through the Kubernetes API.
        kubeconfig: Kubeconfig file. With a `url`, the Kubernetes API is optional and adds owners and selectors.
        context: Kubeconfig context.
        token_file: File with a bearer token for Prometheus.
        username: User name for basic authentication.
        password_file: File with that user's password.
        auth: The cloud provider whose credentials are used. By default, the host name decides.
        cert_file: Client certificate.
        key_file: Its key, unless `cert_file` contains it.
        ca_file: CA certificates for verifying Prometheus.
        insecure: Whether to skip that verification.
        headers: Further request headers, each as ``Name: value``, or as ``@FILE`` for a file of such lines.
        tenant: Value of the ``X-Scope-OrgID`` header.
        ignore_warnings: Parts of the server's warnings that do not mean that a response is incomplete.
        days: Length of the period.
        since: Start of the period, instead of `days`. With `workload`, some time before it is read for comparison.
        until: End of the period. Defaults to now.
        namespaces: Namespaces of the victims. All namespaces are read, because a neighbour can be in any of them.
        match: Label matchers that select one cluster's series.
        latency_metrics: The user's own histograms or summaries, each a name with optional matchers.
        monitoring_namespaces: Further namespaces whose Prometheus and collectors are trusted.
        workload: ``namespace/name`` or ``namespace/kind/name``. The result then says why it was slow.
        baseline: The JSON output of an earlier scan, whose findings are checked.
        charts: Helm charts as ``RELEASE=PATH``.
        values: Their values files as ``RELEASE=FILE``, or ``FILE`` if there is one chart.
        cache_directory: Defaults to `default_cache_directory`.
        cached: Report only on the part of the period that an earlier scan with the same options has read.
        processes: Analyse a large cluster in processes, not threads. Each of them imports the main module.
    """

    url: str | None = None
    kubeconfig: Path | None = None
    context: str | None = None
    token_file: Path | None = None
    username: str | None = None
    password_file: Path | None = None
    auth: CloudAuth | None = None
    cert_file: Path | None = None
    key_file: Path | None = None
    ca_file: Path | None = None
    insecure: bool = False
    headers: Sequence[str] = ()
    tenant: str | None = None
    ignore_warnings: Sequence[str] = ()
    days: float = 7.0
    since: datetime | None = None
    until: datetime | None = None
    namespaces: Sequence[str] = ()
    match: str = ""
    latency_metrics: Sequence[str] = ()
    monitoring_namespaces: Sequence[str] = ()
    workload: str | None = None
    baseline: Path | None = None
    charts: Sequence[str] = ()
    values: Sequence[str] = ()
    cache_directory: Path | None = None
    cached: bool = False
    processes: bool = False

    def selects(self, workload: str) -> bool:
        """Return whether a workload is in one of the `namespaces`, or none is given."""
        return not self.namespaces or workload.partition("/")[0] in self.namespaces


def validate_options(options: ScanSettings) -> QueryOptions:
    """Return the options for the queries. Raises `BadInput`, naming the first option that is invalid."""
    if not 0 < options.days <= MAX_DAYS:
        raise BadInput(f"--days: must be above 0 and at most {MAX_DAYS}")
    if options.until is not None and options.until.timestamp() < MAX_DAYS * 86_400:
        raise BadInput("--until: must be after 1970")
    if options.tenant and not (is_header_safe(options.tenant) and options.tenant == options.tenant.strip()):
        raise BadInput("--tenant: must consist of printable ASCII characters")
    if options.match.strip(", ") and not options.match.rstrip(", ").endswith(('"', "'", "`")):
        raise BadInput("--match: expected quoted values and no braces, such as --match 'cluster=\"prod\"'")
    if not all(text.strip() for text in options.ignore_warnings):
        raise BadInput("--ignore-warning: must not be empty; give a part of the warning's text")
    files = {
        "--token-file": options.token_file,
        "--password-file": options.password_file,
        "--cert-file": options.cert_file,
        "--key-file": options.key_file,
    }
    logins = {"--token-file": options.token_file, "--username": options.username, "--auth": options.auth}
    for option, value in {**files, **logins, "--insecure": options.insecure}.items():
        if value and options.url is None:
            raise BadInput(f"{option}: needs --prometheus URL; the API server is reached with the kubeconfig")
    for option, path in {**files, "--ca-file": options.ca_file}.items():
        if path is not None and not path.is_file():
            raise BadInput(f"{option}: {path}: no such file")
    if len(used := [option for option, value in logins.items() if value]) > 1:
        raise BadInput(f"{used[0]}: cannot be combined with {used[1]}")
    if options.password_file and not options.username:
        raise BadInput("--password-file: needs --username")
    if options.key_file and not options.cert_file:
        raise BadInput("--key-file: needs --cert-file")
    if options.url is not None and parse_base_url("--prometheus", options.url).username is not None:
        raise BadInput(
            "--prometheus: the URL must not contain credentials; use --token-file, or --username and --password-file"
        )
    try:
        families = tuple(define_family(metric) for metric in options.latency_metrics)
        return QueryOptions(options.match, families, monitoring_namespaces=tuple(options.monitoring_namespaces))
    except BadInput as error:
        raise BadInput(f"--latency-metric: {error}") from None


def parse_headers(options: ScanSettings) -> dict[str, str]:
    """Return the headers of requests to Prometheus. Raises `BadInput` if one is malformed."""
    headers = {"X-Scope-OrgID": options.tenant} if options.tenant else {}
    for entry in options.headers:
        try:
            lines = read_text(Path(entry[1:])).splitlines() if entry.startswith("@") else [entry]
        except BadInput as error:
            raise BadInput(f"--header: {error}") from None
        for line in filter(str.strip, lines):
            if not (parsed := re.fullmatch(r"([\w.-]+):[ \t]*([ -~]*?)\s*", line, re.ASCII)):
                raise BadInput("--header: expected 'Name: value' in printable ASCII characters, or @FILE")
            headers[parsed[1]] = parsed[2]
    return headers
