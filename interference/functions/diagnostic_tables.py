"""Build the diagnostic tables that are saved with a model and later explain each slowdown estimate.

The schemas are in `featurestore.schemas.DETAIL_TABLES`. Slowdowns are fractions.
"""

from collections.abc import Mapping, Sequence

import numpy as np
import pyarrow as pa

from featurestore.arrow_conversion import from_codes, from_floats
from featurestore.factor_columns import SENSITIVITIES
from featurestore.schemas import DETAIL_TABLES
from interference.functions.estimator import InterferenceModel
from interference.functions.pairs.classify import PairTable

#: The diagnostic tables of the model of functions.
FIT_TABLES = ("pair_evidence", "fits", "baselines", "covariates")


def build_fit_tables(
    functions: pa.Array,
    node_types: pa.Array,
    model: InterferenceModel,
    pairs: PairTable,
    descriptions: Mapping[str, Sequence[str]],
) -> dict[str, pa.Table]:
    """Build the `FIT_TABLES` from a fitted model, its pairs, and the text columns of the table ``fits``."""
    fits = model.fits_
    if not fits:
        return {name: DETAIL_TABLES[name].empty_table() for name in FIT_TABLES}
    records = model.records_
    rows = np.flatnonzero(records.overlaps > 0)
    baselines = [(fit.victim, node_type, seconds) for fit in fits for node_type, seconds in fit.baselines.items()]
    effects = [(fit.victim, name, float(effect)) for fit in fits for name, effect in fit.covariate_effects.items()]
    type_names = [*node_types.to_pylist(), ""]  # The last element is for type -1.
    multipliers = [records.multipliers[victim].get(node_type, np.nan) for victim, node_type, _ in baselines]
    return {
        "pair_evidence": _build_table(
            "pair_evidence",
            victim=from_codes(pairs.victim[rows], functions),
            aggressor=from_codes(pairs.aggressor[rows], functions),
            estimate=from_floats(np.expm1(records.estimate)[rows]),
            error=from_floats((records.error * np.exp(records.estimate))[rows]),
            inflation=from_floats(np.concatenate([fit.inflation for fit in fits])[rows]),
            discovered=pa.array(pairs.discovered[rows]),
            placebo=from_floats(records.placebo[rows]),
            placebo_error=from_floats(records.placebo_se[rows]),
        ),
        "fits": _build_table(
            "fits",
            function=from_codes(np.array([fit.victim for fit in fits]), functions),
            runs=pa.array([fit.rows for fit in fits]),
            reason=pa.array([fit.reason for fit in fits]),
            noise=from_floats(np.array([fit.noise for fit in fits])),
            drift=from_floats(np.array([fit.drift for fit in fits])),
            **_build_factor_columns(model),
            **{name: pa.array(texts, pa.string()) for name, texts in descriptions.items()},
        ),
        "baselines": _build_table(
            "baselines",
            function=from_codes(np.array([victim for victim, _, _ in baselines], np.int64), functions),
            node_type=pa.array([type_names[node_type] for _, node_type, _ in baselines], pa.string()),
            baseline_ms=pa.array([1000 * seconds for _, _, seconds in baselines], pa.float64()),
            runs=pa.array([fits[victim].rows for victim, _, _ in baselines], pa.int64()),
            slowdown_multiplier=from_floats(np.array(multipliers, np.float64)),
        ),
        "covariates": _build_table(
            "covariates",
            function=from_codes(np.array([victim for victim, _, _ in effects], np.int64), functions),
            covariate=pa.array([name for _, name, _ in effects], pa.string()),
            effect=pa.array([effect for _, _, effect in effects], pa.float64()),
        ),
    }


def _build_factor_columns(model: InterferenceModel) -> dict[str, pa.Array]:
    """The mean pressure is 1, also in each dimension. A prediction needs a basis and another function."""
    is_predicted = model.has_basis_ & (len(model.fits_) > 1)
    is_aggressor = model.is_victim_ | model.caused_.is_measured
    typical = np.average(model.suffered_.mean, weights=model.is_victim_ + 1e-9)
    scale = np.average(model.caused_.factors, axis=0, weights=is_aggressor + 1e-9)
    columns: dict[str, pa.Array] = {}
    for name, side, unit, factors in (
        ("sensitivity", model.suffered_, 1.0, model.suffered_.factors * scale),
        ("pressure", model.caused_, typical, model.caused_.factors / scale),
    ):
        is_known = is_predicted | side.is_measured
        padded = np.pad(factors.T, ((0, len(SENSITIVITIES) - factors.shape[1]), (0, 0)))
        values = {"": side.mean / unit, "_low": side.low / unit, "_high": side.high / unit}
        values |= {"_log_sd": side.log_sd, "_chance": side.probability}
        values |= {f"_{number}": column for number, column in enumerate(padded, 1)}
        columns |= {name + suffix: from_floats(np.where(is_known, each, np.nan)) for suffix, each in values.items()}
        columns |= {f"{name}_is_high": pa.array(side.is_high), f"{name}_is_measured": pa.array(side.is_measured)}
    return columns


def _build_table(name: str, **columns: pa.Array) -> pa.Table:
    return pa.table(columns).select(DETAIL_TABLES[name].names).cast(DETAIL_TABLES[name])
