"""Model of a stream job: operators, placement constraints, PEs, pools and conflicts."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, Literal

PeId = int | str

ConflictKind = Literal[
    "colocated-and-exlocated",
    "several-hosts",
    "exlocation-exceeds-nodes",
    "isolation-and-colocation",
    "isolation-and-shared-host",
    "pool-too-small",
    "index-out-of-range",
    "unsized-pool-indexed",
    "unsized-exclusive-pool",
    "no-such-node",
    "node-unusable",
    "illegal-token",
    "duplicate-host",
    "infeasible",
    "undecided",
    # Only `colocate streams submit` reports the following kinds.
    "invalid-pe",
    "invalid-region",
    "name-in-use",
    "node-changes-not-allowed",
    "rejected-by-api-server",
]


@dataclass(frozen=True, slots=True)
class Host:
    """Where a stream operator must run: a node name or address, a host pool (set of nodes), or one node of a pool."""

    name: str = ""
    pool: str = ""
    index: int | None = None

    def __str__(self) -> str:
        if not self.pool:
            return f'host("{self.name}")'
        return f"host({self.pool})" if self.index is None else f"host({self.pool}[{self.index}])"


@dataclass(frozen=True, slots=True)
class OperatorPlacement:
    """The placement constraints of one operator. Tokens are unique and in source order."""

    hosts: tuple[Host, ...] = ()
    colocations: tuple[str, ...] = ()
    exlocations: tuple[str, ...] = ()
    isolated: bool = False
    partition_colocations: tuple[str, ...] = ()
    partition_exlocations: tuple[str, ...] = ()
    partition_isolated: bool = False


@dataclass(frozen=True, slots=True)
class Operator:
    """One processing step of a stream job, with its placement constraints.

    Its name is qualified by the enclosing SPL composites except the main one (`Comp.Op`).
    """

    name: str
    placement: OperatorPlacement = field(default_factory=OperatorPlacement)


@dataclass(frozen=True, slots=True)
class Pool:
    """A named set of nodes for a stream job: a list of hosts, or the nodes with certain tags, optionally limited."""

    name: str
    hosts: tuple[str, ...] = ()
    size: int | None = None
    tags: tuple[str, ...] = ()
    exclusive: bool = False

    @property
    def literal(self) -> bool:
        """Whether the pool lists its hosts explicitly."""
        return bool(self.hosts)

    @property
    def sized(self) -> bool:
        """Whether this host pool asks for a fixed number of nodes (`size`), which the planner must choose."""
        return self.size is not None and not self.hosts

    @property
    def description(self) -> str:
        """The pool's name and tags for messages and tables, such as `pool Fast (tags ib, blue)`."""
        return f"pool {self.name} (tags {', '.join(self.tags)})" if self.tags else f"pool {self.name}"


@dataclass(frozen=True, slots=True)
class Pe:
    """A processing element, which runs as one pod and has the constraints of all its operators.

    `template` is the pod (`metadata` and `spec`) that the constraints are merged into. `requests` holds its
    resource requests, as the scheduler computes them.
    """

    id: PeId
    operators: tuple[Operator, ...]
    template: Mapping[str, Any] = field(default_factory=dict)
    requests: Mapping[str, float] = field(default_factory=dict)

    @property
    def colocations(self) -> tuple[str, ...]:
        """The `hostColocation` tokens of the PE's operators. PEs with a common token must share a node."""
        return _unique(token for operator in self.operators for token in operator.placement.colocations)

    @property
    def exlocations(self) -> tuple[str, ...]:
        """The `hostExlocation` tokens of the PE's operators. PEs with a common token must not share a node."""
        return _unique(token for operator in self.operators for token in operator.placement.exlocations)

    @property
    def isolated(self) -> tuple[str, ...]:
        """The names of this pod's stream operators that declare `hostIsolation` to get a node of their own."""
        return _unique(operator.name for operator in self.operators if operator.placement.isolated)

    @property
    def hosts(self) -> tuple[Host, ...]:
        """The distinct nodes or host pools that this pod is bound to, by `host()` constraints or by `nodeName`."""
        hosts = [host for operator in self.operators for host in operator.placement.hosts]
        node = (self.template.get("spec") or {}).get("nodeName")
        return tuple(dict.fromkeys([*hosts, *([Host(name=str(node))] if node else [])]))

    @property
    def operator_names(self) -> tuple[str, ...]:
        """The names of the stream operators that run in this processing element."""
        return tuple(operator.name for operator in self.operators)


def _unique(values: Iterable[str]) -> tuple[str, ...]:
    return tuple(dict.fromkeys(values))


@dataclass(frozen=True, slots=True)
class Job:
    """A stream job.

    Attributes:
        pools: Host pools by name.
        token_scope: Whether colocation, separation and isolation constraints also apply to the pods of other jobs.
        prefer_colocation: Whether colocation is preferred instead of required.
        fused: Whether the PEs were derived from SPL source, so that its constraints on which operators share a
            process apply.
    """

    name: str
    namespace: str
    pes: tuple[Pe, ...]
    pools: Mapping[str, Pool] = field(default_factory=dict)
    token_scope: bool = False
    prefer_colocation: bool = False
    fused: bool = False


@dataclass(frozen=True, slots=True)
class Conflict:
    """One reason why a stream job cannot be placed, with the pods, stream operators and constraints involved."""

    conflict: ConflictKind
    pes: tuple[PeId, ...]
    operators: tuple[str, ...]
    tokens: tuple[str, ...]
    message: str


def make_conflict(
    kind: ConflictKind, pes: Iterable[Pe], tokens: Iterable[str], message: str, operators: Iterable[str] = ()
) -> Conflict:
    """Record why a stream job cannot be placed. `operators` defaults to all operators of the PEs."""
    involved = tuple(pes)
    operator_names = tuple(dict.fromkeys(operators)) or tuple(name for pe in involved for name in pe.operator_names)
    return Conflict(kind, tuple(pe.id for pe in involved), operator_names, tuple(dict.fromkeys(tokens)), message)


def describe_pes(pes: Iterable[Pe]) -> str:
    """Format PEs for a message, as in `PE 0 (Source)`. Long lists are shortened."""
    parts = [f"PE {pe.id} ({', '.join(pe.operator_names)})" if pe.operator_names else f"PE {pe.id}" for pe in pes]
    return ", ".join(parts) if len(parts) <= 6 else f"{', '.join(parts[:5])} and {len(parts) - 5} more"


def group_by_shared_token(tokens: Iterable[Iterable[str]]) -> list[list[int]]:
    """Group items that share a token, directly or transitively (union-find).

    `tokens` holds the tokens of each item. The groups are lists of item indices, ordered by their first item.
    """
    parent: list[int] = []
    first: dict[str, int] = {}

    def root(index: int) -> int:
        while parent[index] != index:
            parent[index] = parent[parent[index]]
            index = parent[index]
        return index

    for index, item_tokens in enumerate(tokens):
        parent.append(index)
        for token in item_tokens:
            other = root(first.setdefault(token, index))
            current = root(index)
            parent[max(other, current)] = min(other, current)
    groups: dict[int, list[int]] = {}
    for index in range(len(parent)):
        groups.setdefault(root(index), []).append(index)
    return list(groups.values())
