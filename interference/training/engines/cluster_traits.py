"""Find what holds for a cluster as a whole, and attach it to the activations before their exposure is computed.

Each slice of time has its own traits.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace

import numpy as np
import pyarrow as pa

from featurestore.arrow_conversion import to_codes, to_floats, unique_strings
from interference.functions.features.activation_arrays import Activations, extend_names
from interference.functions.features.lineage import Lineage
from interference.functions.features.other_pods import build_other_pods, measure_busy_usage
from interference.functions.features.related_pairs import find_related_by_timing
from interference.functions.features.saturation import (
    MIN_DOUBTFUL_RESPONSE,
    MIN_RESPONSE,
    Executions,
    NodeCapacity,
    fit_capacity,
)
from interference.functions.types import RelatedPairs
from pipeline.workload_names import REGION_PREFIX

#: A node is reported as full if it would slow down one more activation by at least this fraction.
_MIN_REPORTED_SLOWDOWN = 0.005


@dataclass(frozen=True, slots=True)
class ClusterTraits:
    """Cluster-wide properties that the regressions depend on.

    Attributes:
        related: The names of `RelatedPairs.pairs`.
        calls: The (caller, callee) pairs among them.
        linked: The names of `RelatedPairs.linked`.
        busy_usage: Busy CPU, network and disk usage of the workloads that are not functions but may be aggressors.
        demand: How much of a node an activation demands, relative to a typical one, by function. The default is 1.
        capacity: Capacity of each node type in the same unit, and under "" that of any other. Empty if never full.
        full_node_response: The share of the predicted log slowdown on a full node that actually occurs.
        dilution: See `NodeCapacity`.
        unexplained_rows: The number of training rows in slices whose nodes may be full, but have no fitted capacity.
    """

    related: frozenset[tuple[str, str]] = frozenset()
    calls: frozenset[tuple[str, str]] = frozenset()
    linked: frozenset[tuple[str, str]] = frozenset()
    busy_usage: Mapping[str, tuple[float, ...]] = field(default_factory=dict)
    demand: Mapping[str, float] = field(default_factory=dict)
    capacity: Mapping[str, float] = field(default_factory=dict)
    full_node_response: float = 0.0
    dilution: float = 0.0
    unexplained_rows: int = 0


def find_traits(activations: Activations, other_pods: pa.Table, lineage: Lineage | None) -> ClusterTraits:
    """Find the functions that timing relates, the nodes' capacity, and the other workloads that may be aggressors."""
    names = activations.functions.to_pylist()
    node_types = activations.node_types.to_pylist()
    request = np.arange(len(activations), dtype=np.int32)
    linked = set()
    periods = activations
    if lineage is not None:
        request = lineage.request
        linked = lineage.linked_functions(activations.function)
        periods = lineage.split(activations)
    by_timing = find_related_by_timing(activations.function, activations.start, activations.end, request)

    def name_pairs(codes: Iterable[tuple[int, int]]) -> frozenset[tuple[str, str]]:
        return frozenset((names[first], names[second]) for first, second in codes)

    traits = ClusterTraits(
        related=name_pairs(by_timing.pairs),
        calls=name_pairs(by_timing.calls),
        linked=name_pairs(linked),
        busy_usage=measure_busy_usage(other_pods, set(names)),
    )
    rows = periods.is_co_runner
    executions = Executions(*(getattr(periods, name)[rows] for name in Executions.__dataclass_fields__))
    fit = fit_capacity(executions, len(names), len(node_types))
    if fit is None or fit.response < MIN_DOUBTFUL_RESPONSE:
        return traits
    if fit.response < MIN_RESPONSE:
        return replace(traits, unexplained_rows=int(activations.is_training_row.sum()))
    return replace(
        traits,
        demand={name: demand for name, demand in zip(names, fit.demand.tolist(), strict=True) if demand != 1.0},
        capacity=dict(zip([*node_types, ""], fit.capacity.tolist(), strict=True)),
        full_node_response=float(fit.response),
        dilution=fit.dilution,
    )


def pool_traits(old: ClusterTraits, new: ClusterTraits) -> ClusterTraits:
    """Return the newer traits, with the related pairs and rows of both, because the older evidence is kept too.

    A slice in which no node was full does not change the nodes' capacity.
    """
    return replace(
        new if new.capacity else old,
        busy_usage=new.busy_usage,
        related=old.related | new.related,
        calls=old.calls | new.calls,
        linked=old.linked | new.linked,
        unexplained_rows=old.unexplained_rows + new.unexplained_rows,
    )


def apply_traits(activations: Activations, traits: ClusterTraits, other_pods: pa.Table) -> Activations:
    """Attach the node capacities and the levels of other workloads, which get function codes after the functions."""
    activations = replace(activations, functions=extend_names(activations.functions, traits.busy_usage))
    if traits.busy_usage:
        levels = build_other_pods(other_pods, traits.busy_usage, activations.functions, activations.nodes)
        activations = replace(activations, other_pods=levels)
    return replace(activations, capacity=_to_capacity(traits, activations.functions, activations.node_types))


def related_codes(traits: ClusterTraits, functions: pa.Array) -> RelatedPairs:
    """Return the related pairs as indices into `functions`."""
    code = {name: index for index, name in enumerate(functions.to_pylist())}
    return RelatedPairs(
        *(
            {(code[a], code[b]) for a, b in pairs if a in code and b in code}
            for pairs in (traits.related, traits.calls, traits.linked)
        )
    )


def estimate_full_nodes(traits: ClusterTraits, concurrency: pa.Table, latencies: pa.Table) -> dict[str, float]:
    """Return, for each node that is often full, by how much that would slow down one more activation.

    Args:
        traits: The cluster's traits.
        concurrency: The model's table of mean concurrency by node and function in the last hour.
        latencies: The model's latency table, which gives the type of each node.
    """
    functions = unique_strings(concurrency["function"])
    nodes = unique_strings(concurrency["node"])
    node_types = unique_strings(latencies["node_type"])
    if (capacity := _to_capacity(traits, functions, node_types)) is None:
        return {}
    type_of_node = np.full(len(nodes) + 1, -1, np.int32)
    type_of_node[to_codes(latencies["node"], nodes)] = to_codes(latencies["node_type"], node_types)
    node = to_codes(concurrency["node"], nodes)
    function = to_codes(concurrency["function"], functions)
    slowdown = capacity.expected_slowdown(node, function, type_of_node[node], to_floats(concurrency["running"]))
    by_node: Iterable[tuple[str, float]] = zip(nodes.to_pylist(), slowdown.tolist(), strict=True)
    return {name: round(value, 3) for name, value in by_node if value >= _MIN_REPORTED_SLOWDOWN}


def _to_capacity(traits: ClusterTraits, functions: pa.Array, node_types: pa.Array) -> NodeCapacity | None:
    if not traits.capacity:
        return None
    names = functions.to_pylist()
    return NodeCapacity(
        np.array([0.0 if name.startswith(REGION_PREFIX) else traits.demand.get(name, 1.0) for name in names]),
        np.array([traits.capacity.get(name, traits.capacity[""]) for name in [*node_types.to_pylist(), ""]]),
        traits.full_node_response,
        traits.dilution,
    )
