"""The first step of every fit on activations: find their nodes and convert the records to NumPy arrays."""

from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial

import pyarrow as pa
import pyarrow.compute as pc

from featurestore.arrow_conversion import to_mask
from featurestore.functions.attribution.matching import attribute_activations, summarize_attribution
from featurestore.functions.features.activation_arrays import Activations, build_activations, sort_by_start
from featurestore.functions.features.design_matrix import add_pressure_covariates
from featurestore.functions.incremental.training_state import StateHeader
from featurestore.profiles import activation_usage
from featurestore.training.engines.base import TrainingData, TrainingOptions
from featurestore.training.engines.cluster_traits import apply_traits


@dataclass(frozen=True, slots=True)
class PreparedData:
    """Training data after preprocessing: activations as NumPy arrays with their nodes, and summary counts.

    Attributes:
        activations: The activations as arrays.
        usage: Pod usage samples with finite values.
        resource_usage: Resources used by each activation.
        attribution: Number of activations by attribution method.
        n_activations: Number of activations read.
        composites: How many of them are sequences, conductors or triggers.
        placed: How many of them have a known node.
    """

    activations: Activations
    usage: pa.Table
    resource_usage: pa.Table
    attribution: Mapping[str, float]
    n_activations: int
    composites: int
    placed: int


def prepare_data(
    data: TrainingData,
    options: TrainingOptions,
    header: StateHeader | None = None,
) -> PreparedData:
    """Find the node of each activation, measure its resource usage, and convert the records to NumPy arrays.

    Names are encoded as integers. With the `header` of a state, they keep the numbers that they have there, and
    the training state's cluster traits are applied.
    """
    functions, node_types = ((), ()) if header is None else (header.names, header.node_types)
    records = sort_by_start(data.activations)
    usage = data.usage.filter(pc.is_finite(data.usage["value"]))
    cpu = usage.filter(pc.equal(usage["metric"], "cpu_cores"))
    attributed = attribute_activations(
        records, data.placements, cpu, skew_us=options.skew_us, step_us=options.step_us, threads=options.threads
    )
    with ThreadPoolExecutor(1) as pool:  # most of this work releases the GIL
        measure = partial(activation_usage.measure_usage, step_us=options.step_us, since_us=options.usage_since_us)
        usage_future = pool.submit(measure, records, attributed, data.placements, usage)
        activations = build_activations(
            records, attributed, data.nodes, data.placements, data.until, functions, node_types
        )
        activations = add_pressure_covariates(activations, usage, options.step_us)
        if header is not None:
            activations = apply_traits(activations, header.traits, data.other_pods)
        composites = int(to_mask(records["composite"]).sum())
        placed = int((activations.node >= 0).sum())
    return PreparedData(
        activations,
        usage,
        usage_future.result(),
        summarize_attribution(attributed),
        len(records),
        composites,
        placed,
    )
