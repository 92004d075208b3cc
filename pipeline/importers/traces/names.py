"""Name the function and the version that a span belongs to. A name outlasts pods and revisions."""

import re
import unicodedata
from typing import Final, NamedTuple

from pipeline.importers.traces.facts import OWNER_KEYS, REVISION_KEYS, RPC_KEYS, SpanFacts

_MAX_NAME_LENGTH: Final = 100
#: A part of a raw path that identifies a person or an object. Versions such as ``v2`` do not.
_IDENTIFIER: Final = re.compile(r"(?<=/)(?:\d+|[^/\s]*(?:[@%]|\d{3})[^/\s]*|[0-9a-fA-F-]{16,})(?![^/\s])")
#: Knative names a revision SERVICE-00001 by default, and its Deployment REVISION-deployment.
_REVISION_DEPLOYMENT: Final = re.compile(r"((.+)-\d{5})-deployment(?:-\w+-\w+)?")
#: With one of these attributes, the program has declared the operation's name.
_DECLARING_KEYS: Final = ("http.route", "celery.task_name", *RPC_KEYS)


class FunctionName(NamedTuple):
    """The columns of `pipeline.schemas.SPANS` with the same names."""

    function: str
    service: str | None
    version: str
    former_function: str


def name_function(span: SpanFacts) -> FunctionName:
    """Return ``NAMESPACE/FUNCTION``, or without ``faas.name``, ``NAMESPACE/SERVICE.OPERATION``."""
    prefix = f"{span.namespace}/" if span.namespace else ""
    version = _name_version(span)
    if name := _to_identifier(span.get("faas.name")):
        return FunctionName(prefix + name, None, version, prefix + _replace_symbols(span.get("faas.name")))
    reported = span.get("service.name")
    if span.workload and (span.is_proxy or not reported or reported.startswith("unknown_service")):
        reported = span.workload.name  # The same name would otherwise stand for many workloads.
    service = prefix + (_to_identifier(_drop_revision(reported, span)) or "unknown_service")
    operation = span.operation if span.get(*_DECLARING_KEYS) else hide_identifiers(span.operation)
    former_service = prefix + (_replace_symbols(reported) or "unknown_service")
    former_operation = _replace_symbols(hide_identifiers(span.operation)) or "request"
    function = f"{service}.{_to_identifier(operation) or 'request'}"
    return FunctionName(function, service, version, f"{former_service}.{former_operation}")


def hide_identifiers(name: str) -> str:
    """Drop the query and the likely IDs from a name with a raw path: ``GET /users/7?a=b`` gives ``GET /users/id``."""
    return _IDENTIFIER.sub("id", name.partition("?")[0])


def _drop_revision(service: str, span: SpanFacts) -> str:
    """OpenTelemetry's Operator names a service after its pod's owner, and a rollout can replace that owner."""
    revision = _find_revision(span)
    passing_names = {revision, f"{revision}-deployment", *map(span.get, ("k8s.pod.name", *OWNER_KEYS))}
    if span.workload and service in passing_names:
        return span.workload.name
    deployment = _REVISION_DEPLOYMENT.fullmatch(service)
    return deployment[2] if deployment else service


def _find_revision(span: SpanFacts) -> str:
    if revision := span.get(*REVISION_KEYS):
        return revision
    for key in ("k8s.deployment.name", "k8s.pod.name", "service.name"):
        if deployment := _REVISION_DEPLOYMENT.fullmatch(span.get(key)):
            return deployment[1]
    return ""


def _name_version(span: SpanFacts) -> str:
    if version := span.get("faas.version") or _find_revision(span):
        return _to_identifier(version)
    # A sidecar measures more than its container does, so its durations need a baseline of their own.
    return _to_identifier(span.get("service.version") + ("-sidecar" if span.is_proxy else ""))


def _to_identifier(text: str) -> str:
    return _replace_symbols(unicodedata.normalize("NFC", text))


def _replace_symbols(text: str) -> str:
    """Keep the characters that `pipeline.workload_names.NAME_IN_TEXT` expects: ``GET /a/b`` becomes ``GET_a_b``."""
    return re.sub(r"[^\w.-]+", "_", text)[:_MAX_NAME_LENGTH].strip("_.-")
