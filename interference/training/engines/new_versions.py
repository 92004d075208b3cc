"""Let a new version of a function start from its own usage.

A function is *renewed* if its newest version uses far more or fewer cores than the one before. What was measured of
the older version then says nothing about it. Any other new version keeps that evidence; see `functions.pooling`.
"""

from collections.abc import Collection, Mapping
from dataclasses import replace
from typing import NamedTuple

import numpy as np

from featurestore.array_types import Floats, Ints, Mask
from interference.functions.features.activation_arrays import Activations, extend_names
from interference.functions.thresholds import MODEL
from interference.profiles.function_profiles import SMALL_AMOUNTS


class VersionUsage(NamedTuple):
    """The label of a function's newest version, and the cores that it used."""

    version: str
    cores: float


def differ_in_usage(old: Floats | float, new: Floats | float) -> Mask:
    """Return whether two amounts of cores are too far apart to describe one program. NaN differs from nothing."""
    return np.asarray(np.maximum(old, new) > MODEL.new_usage * np.minimum(old, new) + SMALL_AMOUNTS[0])


def find_renewed(old: Mapping[str, VersionUsage], new: Mapping[str, VersionUsage]) -> set[str]:
    """Return the functions that were renewed between two slices."""
    changed = (name for name in old.keys() & new.keys() if old[name].version != new[name].version)
    return {name for name in changed if differ_in_usage(old[name].cores, new[name].cores)}


def find_last_versions(activations: Activations) -> Ints:
    """Return the version code of each function's last run, or -1."""
    last = np.full(len(activations.functions), -1)
    last[activations.function] = activations.version
    return last


def separate_old_versions(activations: Activations, renewed: Collection[int]) -> Activations:
    """Give the older runs of renewed functions further codes. They remain co-runners, but are no victims."""
    if not renewed:
        return activations
    n_functions = len(activations.functions)
    code = np.arange(n_functions, dtype=activations.function.dtype)
    code[list(renewed)] = n_functions + np.arange(len(renewed))
    is_old = activations.version != find_last_versions(activations)[activations.function]
    function = np.where(is_old, code[activations.function], activations.function)
    if capacity := activations.capacity:
        capacity = replace(capacity, demand=np.append(capacity.demand, capacity.demand[list(renewed)]))
    return replace(
        activations,
        functions=extend_names(activations.functions, [f"(old version {each})" for each in renewed]),
        function=function,
        is_training_row=activations.is_training_row & (function < n_functions),
        capacity=capacity,
    )
