"""Extract operators, placement constraints and host pools from SPL source code.

Composites are expanded, and everything unrelated to placement is skipped. Operator invocations and `config` clauses
outside any composite are treated as the main composite.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Final

from rules.hosts.model import Operator, OperatorPlacement, Pe, Pool, group_by_shared_token
from rules.hosts.spl_clauses import read_placement, read_pools
from rules.hosts.spl_lexer import Cursor, SplToken

_COMPOSITE_SECTIONS: Final = ("param", "type", "graph", "config")
_MAX_DEPTH: Final = 64
#: Limits expansion: composites that each invoke the next one twice grow exponentially.
_MAX_OPERATORS: Final = 20_000


@dataclass(slots=True)
class _Config:
    placement: OperatorPlacement = field(default_factory=OperatorPlacement)
    pools: dict[str, Pool] = field(default_factory=dict)
    pools_token: SplToken | None = None


@dataclass(frozen=True, slots=True)
class _Invocation:
    name: str
    kind: str
    config: _Config
    token: SplToken


@dataclass(slots=True)
class _Composite:
    name: str
    token: SplToken
    config: _Config = field(default_factory=_Config)
    graph: list[_Invocation] = field(default_factory=list)


def parse_program(text: str, source: str) -> tuple[tuple[Operator, ...], dict[str, Pool]]:
    """Return the operators and pools of an SPL program. Raises `BadInput` with line and column."""
    cursor = Cursor(text, source)
    composites: dict[str, _Composite] = {}
    top_level = _Composite("", cursor.next)
    while cursor.next.kind != "end":
        if cursor.at("namespace", "use", "type"):
            _skip_statement(cursor)
        elif cursor.at("public", "static"):
            cursor.take()
        elif cursor.at("composite"):
            parsed = _read_composite(cursor)
            if parsed.name in composites:
                cursor.fail(f"composite {parsed.name} is defined twice", parsed.token)
            composites[parsed.name] = parsed
        elif cursor.at("graph"):
            cursor.take()
        elif cursor.at("config"):
            _read_config(cursor, top_level.config)
        else:
            top_level.graph.append(_read_invocation(cursor))
    main = top_level if top_level.graph or not composites else _find_main(cursor, composites)
    for composite in composites.values():
        if composite is not main and composite.config.pools_token:
            cursor.fail(
                f"composite {composite.name} defines pools, but only the main composite may",
                composite.config.pools_token,
            )
    if _expanded_size(main, composites, {}, 0) > _MAX_OPERATORS:
        cursor.fail(f"composite {main.name} expands to more than {_MAX_OPERATORS} operators", main.token)
    operators = tuple(_expand(cursor, main, composites, "", OperatorPlacement(), 0))
    if not operators:
        cursor.fail("the program has no operators", main.token)
    seen: set[str] = set()
    for operator in operators:
        if operator.name in seen:
            cursor.fail(f"two operators are named {operator.name}", main.token)
        seen.add(operator.name)
    return operators, {**top_level.config.pools, **main.config.pools}


def fuse_operators(operators: Sequence[Operator], template: Mapping[str, object]) -> tuple[Pe, ...]:
    """Group stream operators into processes (pods). Those with a common `partitionColocation` name share one."""
    groups = group_by_shared_token(member.placement.partition_colocations for member in operators)
    return tuple(
        Pe(pe_id, tuple(operators[member] for member in group), template) for pe_id, group in enumerate(groups)
    )


def _find_main(cursor: Cursor, composites: Mapping[str, _Composite]) -> _Composite:
    invoked = {invocation.kind for composite in composites.values() for invocation in composite.graph}
    roots = [composite for composite in composites.values() if composite.name not in invoked]
    named = [composite for composite in roots if composite.name == "Main"]
    if len(roots) != 1 and len(named) != 1:
        candidates = ", ".join(composite.name for composite in roots)
        last = [*composites.values()][-1]
        cursor.fail(f"cannot identify the main composite; candidates: {candidates or 'none'}", last.token)
    return named[0] if len(roots) != 1 else roots[0]


def _expanded_size(
    composite: _Composite, composites: Mapping[str, _Composite], sizes: dict[str, int], depth: int
) -> int:
    """Count the operators and nested composites in a composite, memoised in `sizes`. `_expand` reports recursion."""
    if depth > _MAX_DEPTH:
        return 0
    if composite.name not in sizes:
        sizes[composite.name] = 0
        inner = (composites.get(child.kind) for child in composite.graph)
        sizes[composite.name] = sum(
            1 if child is None else 1 + _expanded_size(child, composites, sizes, depth + 1) for child in inner
        )
    return sizes[composite.name]


def _expand(
    cursor: Cursor,
    composite: _Composite,
    composites: Mapping[str, _Composite],
    prefix: str,
    inherited: OperatorPlacement,
    depth: int,
) -> Iterator[Operator]:
    """Yield the operators of an SPL composite (a reusable subgraph), expanding nested composites."""
    if depth > _MAX_DEPTH:
        cursor.fail(f"composite {composite.name} invokes itself", composite.token)
    inherited = _inherit_placement(inherited, composite.config.placement)
    for invocation in composite.graph:
        placement = _inherit_placement(inherited, invocation.config.placement)
        inner = composites.get(invocation.kind)
        if inner is None:
            yield Operator(prefix + invocation.name, placement)
        else:
            yield from _expand(cursor, inner, composites, f"{prefix}{invocation.name}.", placement, depth + 1)


def _inherit_placement(outer: OperatorPlacement, inner: OperatorPlacement) -> OperatorPlacement:
    """Add the constraints of a composite to an operator in it. The operator's own `host()` wins."""
    lists = {
        name: tuple(dict.fromkeys((*getattr(outer, name), *getattr(inner, name))))
        for name in ("colocations", "exlocations", "partition_colocations", "partition_exlocations")
    }
    return replace(
        inner,
        **lists,
        hosts=inner.hosts or outer.hosts,
        isolated=inner.isolated or outer.isolated,
        partition_isolated=inner.partition_isolated or outer.partition_isolated,
    )


def _skip_statement(cursor: Cursor) -> None:
    """Skip past the next semicolon."""
    start = cursor.next
    while not cursor.accept(";"):
        if cursor.next.kind == "end":
            cursor.fail(f"{start} statement has no closing semicolon", start)
        cursor.skip()


def _read_composite(cursor: Cursor) -> _Composite:
    cursor.expect("composite")
    token = cursor.next
    composite = _Composite(cursor.expect_kind("name", "the name of a composite").value, token)
    if cursor.at("("):
        cursor.skip()
    start = cursor.expect("{")
    while not cursor.accept("}"):
        if cursor.next.kind == "end":
            cursor.fail(f"composite {composite.name} is not closed", start)
        if cursor.at("config"):
            _read_config(cursor, composite.config)
        elif cursor.accept("graph"):
            while cursor.next.kind != "end" and not cursor.at("}", *_COMPOSITE_SECTIONS):
                composite.graph.append(_read_invocation(cursor))
        elif cursor.accept("param") or cursor.accept("type"):
            while cursor.next.kind != "end" and not cursor.at("}", *_COMPOSITE_SECTIONS):
                cursor.skip()
        else:
            cursor.fail(f"expected one of {', '.join(_COMPOSITE_SECTIONS)} or '}}', not {cursor.next}")
    return composite


def _read_invocation(cursor: Cursor) -> _Invocation:
    token = cursor.next
    while cursor.at("@"):
        if cursor.peek().value == "parallel":
            cursor.fail("@parallel is not supported; list the job's PEs under pes instead")
        cursor.take()
        cursor.expect_kind("name", "an annotation")
        if cursor.at("("):
            cursor.skip()
    name = ""
    if cursor.accept("("):
        while not cursor.accept(")"):
            name = _read_stream(cursor, name)
            cursor.accept(";")
    else:
        name = _read_stream(cursor, name)
    if cursor.accept("as"):
        name = cursor.expect_kind("name", "a name").value
    if not name:
        cursor.fail("an operator without output needs a name: () as NAME = ...", token)
    cursor.expect("=")
    kind = cursor.expect_kind("name", "an operator").value
    while cursor.accept(".") or cursor.accept("::"):
        kind = cursor.expect_kind("name", "an operator").value
    if cursor.at("<"):
        cursor.skip_balanced("<", ">")
    cursor.skip_balanced("(", ")")
    config = _Config()
    if not cursor.accept(";"):
        _read_body(cursor, config)
    return _Invocation(name, kind, config, token)


def _read_stream(cursor: Cursor, first: str) -> str:
    """Parse one `stream<...> NAME` output, and return the operator's default name: `first` if set, otherwise NAME."""
    if not cursor.at("stream"):
        cursor.fail(f"expected an operator, such as stream<...> NAME = ..., not {cursor.next}")
    cursor.take()
    cursor.skip_balanced("<", ">")
    name = cursor.expect_kind("name", "the name of a stream").value
    return first or name


def _read_body(cursor: Cursor, config: _Config) -> None:
    start = cursor.expect("{")
    while not cursor.accept("}"):
        if cursor.next.kind == "end":
            cursor.fail("the operator is not closed", start)
        if cursor.at("config"):
            _read_config(cursor, config)
        else:
            cursor.skip()


def _read_config(cursor: Cursor, config: _Config) -> None:
    """Parse the placement constraints and host pools in a stream program's `config` clause, skipping the rest."""
    cursor.expect("config")
    while True:
        setting = cursor.expect_kind("name", "a setting")
        cursor.expect(":")
        if setting.value == "placement":
            config.placement = _inherit_placement(config.placement, read_placement(cursor))
            cursor.expect(";")
        elif setting.value == "hostPool":
            pools = read_pools(cursor)
            if duplicates := config.pools.keys() & pools.keys():
                cursor.fail(f"pool {min(duplicates)} is defined twice", setting)
            config.pools |= pools
            config.pools_token = setting
            cursor.expect(";")
        else:
            _skip_statement(cursor)
        if cursor.next.kind != "name" or cursor.peek().value != ":" or cursor.peek(2).value == ":":
            return
