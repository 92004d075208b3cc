"""Find what holds for a cluster as a whole, and attach it to the activations before their exposure is computed.

A full fit finds the traits once, in the same way on every engine, and stores them in the state. Increments reuse
them, so that their statistics can be added to those of the full fit.
"""

from collections.abc import Iterable
from dataclasses import replace

import numpy as np
import pyarrow as pa

from featurestore.arrow_conversion import to_codes, to_floats, unique_strings
from featurestore.functions.features.activation_arrays import Activations, extend_names
from featurestore.functions.features.other_pods import build_other_pods, measure_busy_usage
from featurestore.functions.features.related_pairs import find_related_by_declaration, find_related_by_timing
from featurestore.functions.features.saturation import Executions, NodeCapacity, fit_capacity
from featurestore.functions.incremental.training_state import ClusterTraits
from featurestore.functions.types import RelatedPairs
from featurestore.training.engines.base import TrainingData

#: A node is reported as full if it would slow down one more activation by at least this fraction.
_MIN_REPORTED_SLOWDOWN = 0.005


def select_executions(activations: Activations) -> Executions:
    """Return the columns from which the traits are found."""
    return Executions(*(getattr(activations, name) for name in Executions.__dataclass_fields__))


def find_traits(
    executions: Executions, functions: pa.Array, node_types: pa.Array, data: TrainingData
) -> ClusterTraits:
    """Find the related functions, the capacity of the nodes, and the other workloads that may be aggressors.

    Args:
        executions: All activations of the training period.
        functions: The names that their function codes refer to.
        node_types: The names that their node type codes refer to.
        data: Only its recorded lineage, its workflows and the usage of other pods are read.
    """
    names = functions.to_pylist()
    active = {names[code] for code in np.flatnonzero(np.bincount(executions.function)).tolist()}
    traits = ClusterTraits(busy_usage=measure_busy_usage(data.other_pods, active))
    if (fit := fit_capacity(executions, len(functions), len(node_types))) is not None:
        traits = replace(
            traits,
            demand={name: demand for name, demand in zip(names, fit.demand.tolist(), strict=True) if demand != 1.0},
            capacity=dict(zip([*node_types.to_pylist(), ""], fit.capacity.tolist(), strict=True)),
            full_node_response=float(fit.response),
        )
    return add_related(traits, executions, functions, data)


def add_related(
    traits: ClusterTraits, executions: Executions, functions: pa.Array, data: TrainingData
) -> ClusterTraits:
    """Return the traits with the pairs that timing, recorded lineage or Workflow resources relate."""
    names = functions.to_pylist()
    by_timing = find_related_by_timing(executions.function, executions.start, executions.end)
    pairs, calls = ({(names[a], names[b]) for a, b in codes} for codes in (by_timing.pairs, by_timing.calls))
    pairs |= find_related_by_declaration(data.workflows, names)
    for link in data.lineage.to_pylist():
        pairs |= {(link["first"], link["second"]), (link["second"], link["first"])}
        if link["is_call"]:
            calls.add((link["first"], link["second"]))
    return replace(
        traits, related=tuple(sorted(pairs.union(traits.related))), calls=tuple(sorted(calls.union(traits.calls)))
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
            for pairs in (traits.related, traits.calls)
        )
    )


def estimate_full_nodes(traits: ClusterTraits, concurrency: pa.Table, latencies: pa.Table) -> dict[str, float]:
    """Return, for each node that is often full, by how much that would slow down one more activation.

    Args:
        traits: The cluster's traits.
        concurrency: The model's table of mean concurrency by node and function in the last hour.
        latencies: The model's latency table, which gives the type of each node.
    """
    functions, nodes = unique_strings(concurrency["function"]), unique_strings(concurrency["node"])
    node_types = unique_strings(latencies["node_type"])
    if (capacity := _to_capacity(traits, functions, node_types)) is None:
        return {}
    type_of_node = np.full(len(nodes) + 1, -1, np.int32)
    type_of_node[to_codes(latencies["node"], nodes)] = to_codes(latencies["node_type"], node_types)
    node, function = to_codes(concurrency["node"], nodes), to_codes(concurrency["function"], functions)
    slowdown = capacity.expected_slowdown(node, function, type_of_node[node], to_floats(concurrency["running"]))
    by_node: Iterable[tuple[str, float]] = zip(nodes.to_pylist(), slowdown.tolist(), strict=True)
    return {name: round(value, 3) for name, value in by_node if value >= _MIN_REPORTED_SLOWDOWN}


def _to_capacity(traits: ClusterTraits, functions: pa.Array, node_types: pa.Array) -> NodeCapacity | None:
    if not traits.capacity:
        return None
    return NodeCapacity(
        np.array([traits.demand.get(name, 1.0) for name in functions.to_pylist()]),
        np.array([traits.capacity.get(name, traits.capacity[""]) for name in [*node_types.to_pylist(), ""]]),
        traits.full_node_response,
    )
