"""SPL source to operators and pools, as far as placement goes: composites are opened, the rest is stepped over.

Besides whole programs, operator invocations and ``config`` clauses that stand alone are read as of a main composite.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Final

from rules.hosts.model import Operator, Pe, Placement, Pool, group_by_shared_token
from rules.hosts.spl_clauses import read_placement, read_pools
from rules.hosts.spl_lexer import Cursor, Token

_COMPOSITE_SECTIONS: Final = ("param", "type", "graph", "config")
_MAX_DEPTH: Final = 64
#: More than any job has: a short text can stand for billions, of composites that invoke the next one twice.
_MAX_OPERATORS: Final = 20_000


@dataclass(slots=True)
class _Config:
    placement: Placement = field(default_factory=Placement)
    pools: dict[str, Pool] = field(default_factory=dict)
    pools_token: Token | None = None


@dataclass(frozen=True, slots=True)
class _Invocation:
    name: str
    kind: str
    config: _Config
    token: Token


@dataclass(slots=True)
class _Composite:
    name: str
    token: Token
    config: _Config = field(default_factory=_Config)
    graph: list[_Invocation] = field(default_factory=list)


def parse_program(text: str, where: str) -> tuple[tuple[Operator, ...], dict[str, Pool]]:
    """Return the operators and pools of SPL *text*; raises `BadInput` with line and column."""
    cursor = Cursor(text, where)
    composites: dict[str, _Composite] = {}
    loose = _Composite("", cursor.next)
    while cursor.next.kind != "end":
        if cursor.at("namespace", "use", "type"):
            _skip_statement(cursor)
        elif cursor.at("public", "static"):
            cursor.take()
        elif cursor.at("composite"):
            made = _read_composite(cursor)
            if made.name in composites:
                cursor.fail(f"a second composite {made.name}", made.token)
            composites[made.name] = made
        elif cursor.at("graph"):
            cursor.take()
        elif cursor.at("config"):
            _read_config(cursor, loose.config)
        else:
            loose.graph.append(_read_invocation(cursor))
    main = loose if loose.graph or not composites else _find_main(cursor, composites)
    for each in composites.values():
        if each is not main and each.config.pools_token:
            cursor.fail(f"composite {each.name} is not the main one: only that has pools", each.config.pools_token)
    if _expanded_size(main, composites, {}, 0) > _MAX_OPERATORS:
        cursor.fail(f"composite {main.name} holds more than {_MAX_OPERATORS} operators", main.token)
    operators = tuple(_expand(cursor, main, composites, "", Placement(), 0))
    if not operators:
        cursor.fail("no operators", main.token)
    seen: set[str] = set()
    for operator in operators:
        if operator.name in seen:
            cursor.fail(f"two operators of the name {operator.name}", main.token)
        seen.add(operator.name)
    return operators, {**loose.config.pools, **main.config.pools}


def fuse_operators(operators: Sequence[Operator], template: Mapping[str, object]) -> tuple[Pe, ...]:
    """Return PEs: operators that share a ``partitionColocation`` token, directly or over others, are one."""
    groups = group_by_shared_token(each.placement.partition_colocations for each in operators)
    return tuple(
        Pe(number, tuple(operators[each] for each in group), template) for number, group in enumerate(groups)
    )


def _find_main(cursor: Cursor, composites: Mapping[str, _Composite]) -> _Composite:
    invoked = {each.kind for composite in composites.values() for each in composite.graph}
    free = [each for each in composites.values() if each.name not in invoked]
    named = [each for each in free if each.name == "Main"]
    if len(free) != 1 and len(named) != 1:
        told = ", ".join(each.name for each in free)
        last = [*composites.values()][-1]
        cursor.fail(f"which composite is the main one? {told or 'each is used by another'}", last.token)
    return named[0] if len(free) != 1 else free[0]


def _expanded_size(
    composite: _Composite, composites: Mapping[str, _Composite], sizes: dict[str, int], deep: int
) -> int:
    """Return how many operators and composites *composite* opens to; *sizes* are those known.

    Those that hold themselves are left to who opens them.
    """
    if deep > _MAX_DEPTH:
        return 0
    if composite.name not in sizes:
        sizes[composite.name] = 0
        inner = (composites.get(each.kind) for each in composite.graph)
        sizes[composite.name] = sum(
            1 if each is None else 1 + _expanded_size(each, composites, sizes, deep + 1) for each in inner
        )
    return sizes[composite.name]


def _expand(
    cursor: Cursor,
    composite: _Composite,
    composites: Mapping[str, _Composite],
    prefix: str,
    around: Placement,
    deep: int,
) -> Iterator[Operator]:
    """Yield the operators of *composite*, those of composites that it invokes in their place."""
    if deep > _MAX_DEPTH:
        cursor.fail(f"composite {composite.name} holds itself", composite.token)
    around = _inherit_placement(around, composite.config.placement)
    for each in composite.graph:
        mine = _inherit_placement(around, each.config.placement)
        inner = composites.get(each.kind)
        if inner is None:
            yield Operator(prefix + each.name, mine)
        else:
            yield from _expand(cursor, inner, composites, f"{prefix}{each.name}.", mine, deep + 1)


def _inherit_placement(outer: Placement, inner: Placement) -> Placement:
    """What holds for a composite holds for everything in it; a host that is named nearer replaces an outer one."""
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
    """Step over everything up to a semicolon."""
    began = cursor.next
    while not cursor.accept(";"):
        if cursor.next.kind == "end":
            cursor.fail(f"{began} does not end", began)
        cursor.skip()


def _read_composite(cursor: Cursor) -> _Composite:
    cursor.expect("composite")
    at = cursor.next
    made = _Composite(cursor.expect_kind("name", "the name of a composite").value, at)
    if cursor.at("("):
        cursor.skip()
    began = cursor.expect("{")
    while not cursor.accept("}"):
        if cursor.next.kind == "end":
            cursor.fail(f"composite {made.name} is not closed", began)
        if cursor.at("config"):
            _read_config(cursor, made.config)
        elif cursor.accept("graph"):
            while cursor.next.kind != "end" and not cursor.at("}", *_COMPOSITE_SECTIONS):
                made.graph.append(_read_invocation(cursor))
        elif cursor.accept("param") or cursor.accept("type"):
            while cursor.next.kind != "end" and not cursor.at("}", *_COMPOSITE_SECTIONS):
                cursor.skip()
        else:
            cursor.fail(f"expected one of {', '.join(_COMPOSITE_SECTIONS)} or '}}', not {cursor.next}")
    return made


def _read_invocation(cursor: Cursor) -> _Invocation:
    at = cursor.next
    while cursor.at("@"):
        if cursor.peek().value == "parallel":
            cursor.fail("@parallel is not opened: give the PEs of a job with parallel regions")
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
        cursor.fail("an operator without output needs a name: () as NAME = ...", at)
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
    return _Invocation(name, kind, config, at)


def _read_stream(cursor: Cursor, first: str) -> str:
    """Read one output; returns the name of the *first*, by which an operator goes that has no other."""
    if not cursor.at("stream"):
        cursor.fail(f"expected an operator, such as stream<...> NAME = ..., not {cursor.next}")
    cursor.take()
    cursor.skip_balanced("<", ">")
    name = cursor.expect_kind("name", "the name of a stream").value
    return first or name


def _read_body(cursor: Cursor, config: _Config) -> None:
    began = cursor.expect("{")
    while not cursor.accept("}"):
        if cursor.next.kind == "end":
            cursor.fail("the operator is not closed", began)
        if cursor.at("config"):
            _read_config(cursor, config)
        else:
            cursor.skip()


def _read_config(cursor: Cursor, into: _Config) -> None:
    """Read a ``config`` clause: placement and pools; other settings are stepped over."""
    cursor.expect("config")
    while True:
        at = cursor.expect_kind("name", "a setting")
        cursor.expect(":")
        if at.value == "placement":
            into.placement = _inherit_placement(into.placement, read_placement(cursor))
            cursor.expect(";")
        elif at.value == "hostPool":
            pools = read_pools(cursor)
            if twice := into.pools.keys() & pools.keys():
                cursor.fail(f"a second pool of the name {min(twice)}", at)
            into.pools |= pools
            into.pools_token = at
            cursor.expect(";")
        else:
            _skip_statement(cursor)
        if cursor.next.kind != "name" or cursor.peek().value != ":" or cursor.peek(2).value == ":":
            return
