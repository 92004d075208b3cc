"""Parse and validate a job document (decoded YAML or JSON)."""

import re
from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Any, Final

import msgspec

from pipeline.errors import BadInput
from pipeline.objects import pod_from_mapping
from rules.framework.pod_schema import validate_pod_schema
from rules.hosts import label_keys, spl_clauses, spl_program
from rules.hosts.model import Job, Operator, Pe, PeId, Pool
from rules.view.labels import is_valid_label_value

_NAMESPACE: Final = re.compile(r"[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?")
_POOL_NAME: Final = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")
#: The implicit pool of operators without a `host()` clause.
DEFAULT_POOL: Final = "$default"


class _OperatorDocument(msgspec.Struct, forbid_unknown_fields=True):
    name: str
    placement: str | None = None


class _PeDocument(msgspec.Struct, forbid_unknown_fields=True):
    id: int | str
    operators: list[_OperatorDocument] = []
    template: dict[str, Any] | None = None


class _JobDocument(msgspec.Struct, forbid_unknown_fields=True, rename="camel"):
    job: str
    namespace: str = "default"
    scope: str = "job"
    colocation: str = "required"
    host_pools: dict[str, str | list[str]] = {}
    pes: list[_PeDocument] | None = None
    spl: str | None = None
    template: dict[str, Any] = {}


def parse_job(document: object, source: str) -> Job:
    """Convert a job document to a `Job`. `source`, such as a file name, is the prefix of error messages.

    Raises:
        BadInput: If the document is invalid. The message names the field.
    """
    try:
        parsed = msgspec.convert(document, _JobDocument)
    except msgspec.ValidationError as error:
        raise BadInput(f"{source}: {str(error).replace('`$.', '`')}") from None
    if not parsed.job or not is_valid_label_value(parsed.job):
        raise BadInput(f"{source}: job: {parsed.job!r} is not a valid label value, so it cannot be a job name")
    if _NAMESPACE.fullmatch(parsed.namespace) is None:
        raise BadInput(f"{source}: namespace: {parsed.namespace!r} is not a valid namespace name")
    _check_choice(source, "scope", parsed.scope, ("job", "token"))
    _check_choice(source, "colocation", parsed.colocation, ("required", "preferred"))
    if parsed.pes is None and parsed.spl is None:
        raise BadInput(f"{source}: pes: missing; set pes, spl or both")
    pools = {
        name: _parse_host_pool(name, text, f"{source}: hostPools.{name}") for name, text in parsed.host_pools.items()
    }
    operators: tuple[Operator, ...] = ()
    if parsed.spl is not None:
        operators, spl_pools = spl_program.parse_program(parsed.spl, f"{source}: spl")
        pools = {**spl_pools, **pools}
    if parsed.pes is None:
        pes = spl_program.fuse_operators(operators, parsed.template)
    else:
        spl_operators = {entry.name: entry for entry in operators}
        pes = tuple(
            _parse_pe(entry, parsed.template, spl_operators, f"{source}: pes[{index}]")
            for index, entry in enumerate(parsed.pes)
        )
        _check_all_assigned(source, pes, spl_operators)
    _check_pes(source, parsed.job, pes, pools)
    return Job(
        name=parsed.job,
        namespace=parsed.namespace,
        pes=tuple(_with_requests(source, pes)),
        pools=pools,
        token_scope=parsed.scope == "token",
        prefer_colocation=parsed.colocation == "preferred",
        fused=parsed.pes is None,
    )


def _with_requests(source: str, pes: tuple[Pe, ...]) -> Iterator[Pe]:
    """Add the resource requests of its template to each PE. A template that several PEs share is parsed once."""
    requests: dict[int, Mapping[str, float]] = {}
    for index, pe in enumerate(pes):
        if id(pe.template) not in requests:
            try:
                pod = pod_from_mapping({"metadata": {"name": str(pe.id)}, "spec": pe.template.get("spec") or {}})
            except BadInput as error:
                raise BadInput(f"{source}: pes[{index}].template: {error}") from None
            requests[id(pe.template)] = pod.requests
        yield replace(pe, requests=requests[id(pe.template)])


def _check_choice(source: str, field: str, value: str, values: tuple[str, ...]) -> None:
    if value not in values:
        raise BadInput(f"{source}: {field}: {value!r} is not one of {', '.join(values)}")


def _parse_host_pool(name: str, definition: str | list[str], source: str) -> Pool:
    if _POOL_NAME.fullmatch(name) is None:
        raise BadInput(f"{source}: {name!r} is not a valid pool name; use letters, digits and underscores")
    if isinstance(definition, str):
        return spl_clauses.parse_pool(name, definition, source)
    if not definition:
        raise BadInput(f"{source}: a pool must list at least one host")
    return Pool(name, hosts=tuple(definition))


def _parse_pe(
    document: _PeDocument, template: Mapping[str, Any], spl_operators: Mapping[str, Operator], source: str
) -> Pe:
    operators = []
    for index, operator in enumerate(document.operators):
        location = f"{source}.operators[{index}]"
        if not operator.name:
            raise BadInput(f"{location}.name: empty")
        if operator.placement is None and operator.name in spl_operators:
            operators.append(spl_operators[operator.name])
        else:
            operators.append(
                Operator(
                    operator.name, spl_clauses.parse_placement(operator.placement or "", f"{location}.placement")
                )
            )
    return Pe(document.id, tuple(operators), document.template if document.template is not None else template)


def _check_all_assigned(source: str, pes: tuple[Pe, ...], spl_operators: Mapping[str, Operator]) -> None:
    """Reject a stream job in which an operator is assigned to no processing element (pod) and would never run."""
    assigned = {name for pe in pes for name in pe.operator_names}
    if missing := [name for name in spl_operators if name not in assigned]:
        raise BadInput(f"{source}: pes: operator {missing[0]} of the spl is not assigned to a PE")


def _check_pes(source: str, job: str, pes: tuple[Pe, ...], pools: Mapping[str, Pool]) -> None:
    ids: set[str] = set()
    pods: dict[str, PeId] = {}
    pe_by_operator: dict[str, PeId] = {}
    for index, pe in enumerate(pes):
        location = f"{source}: pes[{index}]"
        if str(pe.id) in ids or not str(pe.id) or not is_valid_label_value(str(pe.id)):
            raise BadInput(
                f"{location}.id: {pe.id!r} {'is used twice' if str(pe.id) in ids else 'is not a valid label value'}"
            )
        ids.add(str(pe.id))
        if not is_valid_label_value(f"{job}-{pe.id}"):
            raise BadInput(f"{location}.id: {pe.id!r}: {job}-{pe.id} exceeds the 63 characters of a label value")
        validate_pod_schema(pe.template, f"{location}.template")
        if pe.template.get("kind") not in (None, "Pod"):
            raise BadInput(f"{location}.template.kind: {pe.template['kind']!r}: must be Pod")
        pod = (pe.template.get("metadata") or {}).get("name") or label_keys.pod_name(job, pe.id)
        if pod in pods:
            raise BadInput(f"{location}: pod name {pod} is already used by PE {pods[pod]}")
        pods[pod] = pe.id
        for operator in pe.operators:
            if operator.name in pe_by_operator:
                raise BadInput(
                    f"{location}: operator {operator.name} is already in PE {pe_by_operator[operator.name]}"
                )
            pe_by_operator[operator.name] = pe.id
            for host in operator.placement.hosts:
                if host.pool and host.pool not in pools and host.pool != DEFAULT_POOL:
                    raise BadInput(f"{location}: operator {operator.name}: {host}: no such pool")
