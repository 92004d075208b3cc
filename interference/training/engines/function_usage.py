"""Gather the usage from which each function's prior starts, and say what its class rests on."""

from collections.abc import Sequence

import numpy as np
import pandas as pd
import pyarrow as pa

from featurestore.array_types import Floats, Mask
from featurestore.arrow_conversion import to_frame
from featurestore.numeric.queueing import NodeLoad
from featurestore.records.interference_classes import ClassReason
from interference.functions.estimator import InterferenceModel
from interference.functions.pairs.usage import Usage
from interference.profiles.function_profiles import AMOUNTS, RESOURCES
from pipeline.formats import count_noun


def select_profiles(functions: pa.Table, names: Sequence[str]) -> pd.DataFrame:
    """Return each name's row of the table of functions for all node types, or else that for its first type."""
    rows = to_frame(functions).astype({"node_type": str}).sort_values("node_type")
    rows = rows.iloc[np.argsort(rows["source"].eq("").to_numpy(), kind="stable")]
    return rows.drop_duplicates("function").set_index("function").reindex(list(names))


def build_usage(
    profiles: pd.DataFrame, limits: Floats, requests: pa.Table, nodes: pa.Table, hosts: set[str]
) -> Usage:
    """Return the usage of the functions in `profiles`.

    Args:
        profiles: The result of `select_profiles`.
        limits: The amounts between the levels, shape (4, 2). A declared level stands for an amount within them.
        requests: The result of `cpu_context.read_cpu_requests`.
        nodes: The result of `cpu_context.read_node_loads`.
        hosts: The nodes on which functions ran. Other nodes count only if the size of none of these is known.
    """
    amounts = profiles[list(AMOUNTS)].to_numpy(float, copy=True)
    for column, (resource, (low, high)) in enumerate(zip(RESOURCES, limits, strict=True)):
        typical = {"low": low / 2, "medium": np.sqrt(low * high), "high": 1.5 * high}
        by_level = profiles[resource].astype(object).map(typical).to_numpy(float)
        amounts[:, column] = np.where(np.isnan(amounts[:, column]), by_level, amounts[:, column])
    settings = to_frame(requests).set_index("function").reindex(profiles.index).astype(float)
    loads = to_frame(nodes)
    if loads["node"].isin(hosts).any():
        loads = loads[loads["node"].isin(hosts)]
    return Usage(
        amounts=amounts,
        is_measured=profiles["source"].eq("measured").to_numpy(bool),
        request=settings["request"].to_numpy(),
        limit=settings["limit"].to_numpy(),
        nodes=NodeLoad(*(loads[name].to_numpy(float) for name in NodeLoad._fields)),
    )


def describe_bases(profiles: pd.DataFrame, model: InterferenceModel) -> list[str]:
    """Say for each function what a prediction rests on, such as "0.9 cores in 3 runs", or "" if there is nothing."""
    bases = []
    for profile, cores, fit in zip(profiles.itertuples(), model.cores_, model.fits_, strict=True):
        runs = count_noun(fit.rows, "run")
        number = float(f"{cores:.2g}")
        amount = f"{number:g} {'core' if number == 1 else 'cores'}"
        if profile.source == "measured":
            bases.append(f"{amount if np.isfinite(cores) else 'its usage'} in {runs}")
        elif profile.source == "declared":
            declared = f"its declared {'usage' if pd.isna(profile.cpu_cores) else amount}"
            bases.append(f"{declared} and {runs}" if fit.rows else declared)
        else:
            bases.append(f"{runs} without its usage" if model.has_basis_[fit.victim] else "")
    return bases


def find_doubts(usage: Usage, model: InterferenceModel, is_sampled: Mask) -> list[str]:
    """Return for each function the reason why a prediction may not decide its class."""
    records = model.records_
    meets_sampled = is_sampled | (np.bincount(records.victim, is_sampled[records.aggressor], len(is_sampled)) > 0)
    has_no_usage = np.isnan(usage.amounts).all(axis=1)
    rules = {
        ClassReason.SAMPLED: meets_sampled & has_no_usage,
        ClassReason.NO_USAGE: has_no_usage,
        ClassReason.NO_NODE_SIZE: np.full(len(is_sampled), not len(usage.nodes.capacity)),
        ClassReason.FULL_NODES: usage.is_measured & np.full(len(is_sampled), usage.are_nodes_full),
    }
    return list(
        np.select(list(rules.values()), [reason.value for reason in rules], ClassReason.IN_DOUBT.value).tolist()
    )
