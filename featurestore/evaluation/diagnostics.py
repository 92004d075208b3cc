"""What a fit knows besides the table of pairs, as tables that are saved with the model: the answer to "why".

Slowdowns are fractions; the columns of `comparisons` named after parts are differences of logs.
"""

from collections.abc import Mapping, Sequence

import numpy as np
import pyarrow as pa

from featurestore.array_types import Floats
from featurestore.arrow import from_codes
from featurestore.evaluation.naive import NaiveComparison
from featurestore.model.pairs.classify import PairTable
from featurestore.model.regression.bias_correction import correct_reverse_causation
from featurestore.model.types import SparseFit
from featurestore.schemas import DETAIL_TABLES

#: What only a fit over whole runs tells: it stays with the models that are folded from it.
FULL_FIT_TABLES = ("controls", "comparisons")


def empty_detail_tables() -> dict[str, pa.Table]:
    """Return the details of one who knows nothing."""
    return {name: schema.empty_table() for name, schema in DETAIL_TABLES.items()}


def build_fit_tables(
    functions: pa.Array, node_types: pa.Array, fits: Sequence[SparseFit], table: PairTable
) -> dict[str, pa.Table]:
    """Return `pair_evidence`, `fits` and `base_times` of *fits*, one a function in order, and the *table* of them."""
    if not fits:
        return {name: DETAIL_TABLES[name].empty_table() for name in ("pair_evidence", "fits", "base_times")}
    fits = correct_reverse_causation(fits)
    kept = np.flatnonzero(table.effective_overlaps > 0)  # of those that met, the same pairs in the same order
    met = np.concatenate([fit.effective_overlaps > 0 for fit in fits])

    def of_pairs(name: str) -> pa.Array:
        return _known(np.concatenate([getattr(fit, name) for fit in fits])[met])

    evidence = {
        "victim": from_codes(table.victim[kept], functions),
        "aggressor": from_codes(table.aggressor[kept], functions),
        "estimate": of_pairs("slowdown"),
        "error": of_pairs("se"),
        "inflation": of_pairs("inflation"),
        "discovered": pa.array(table.discovered[kept]),
        "placebo": _known(table.placebo[kept]),
        "placebo_error": _known(table.placebo_se[kept]),
    }
    each = {
        "function": from_codes(np.array([fit.victim for fit in fits]), functions),
        "runs": pa.array([fit.rows for fit in fits]),
        "reason": pa.array([fit.reason for fit in fits]),
        "noise": _known(np.array([fit.noise for fit in fits])),
        "drift": _known(np.array([fit.drift for fit in fits])),
    }
    bases = [(fit.victim, kind, seconds) for fit in fits for kind, seconds in fit.base.items()]
    kinds = [*node_types.to_pylist(), ""]  # -1, of no known type, is the last
    base = {
        "function": from_codes(np.array([victim for victim, _, _ in bases], np.int64), functions),
        "node_type": pa.array([kinds[kind] for _, kind, _ in bases], pa.string()),
        "base_ms": pa.array([1000 * seconds for _, _, seconds in bases], pa.float64()),
    }
    return {
        "pair_evidence": _table("pair_evidence", evidence),
        "fits": _table("fits", each),
        "base_times": _table("base_times", base),
    }


def build_comparison_tables(
    functions: pa.Array, fits: Sequence[SparseFit], found: Sequence[NaiveComparison]
) -> dict[str, pa.Table]:
    """Return `controls` and `comparisons` of a full fit: the *fits* of some of *functions*, and what was *found* by
    comparing the runs of each."""
    if not fits:
        return {name: DETAIL_TABLES[name].empty_table() for name in FULL_FIT_TABLES}
    many = [len(each.aggressor) for each in found]

    def of_pairs(name: str) -> pa.Array:
        return _known(np.concatenate([getattr(each, name) for each in found]))

    moved = [(fit.victim, name, float(by)) for fit in fits for name, by in fit.covariate_effects.items()]
    pairs = {
        "victim": from_codes(np.repeat([fit.victim for fit in fits], many), functions),
        "aggressor": from_codes(np.concatenate([each.aggressor for each in found]), functions),
        "alone": pa.array(np.repeat([each.alone for each in found], many)),
        **{name: of_pairs(name) for name in ("naive", "cold_beside", "cold_without")},
        **{f"{part}_part": of_pairs(part) for part in ("own", "others", "node_types", "rest")},
    }
    controls = {
        "function": from_codes(np.array([victim for victim, _, _ in moved], np.int64), functions),
        "control": pa.array([name for _, name, _ in moved], pa.string()),
        "moved": pa.array([by for _, _, by in moved], pa.float64()),
    }
    return {"controls": _table("controls", controls), "comparisons": _table("comparisons", pairs)}


def _known(values: Floats) -> pa.Array:
    return pa.array(values, mask=~np.isfinite(values))


def _table(name: str, columns: Mapping[str, object]) -> pa.Table:
    return pa.table(columns).select(DETAIL_TABLES[name].names).cast(DETAIL_TABLES[name])
