"""Pool the summaries of slices, and turn the result into a model's tables.

Evidence is pooled over all slices (see `interference.functions.pooling`). The descriptive tables, such as profiles
and latencies, cover only recent slices. Their quantiles are means of the slices' quantiles, weighted by activations.
"""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from featurestore.arrow_conversion import decode_dictionaries, from_floats, to_codes, to_floats
from featurestore.microseconds import HOUR_US
from featurestore.numeric.queueing import NodeLoad
from featurestore.schemas import EXPORT_TABLES
from interference.functions import diagnostic_tables
from interference.functions.estimator import InterferenceModel
from interference.functions.pooling import add_functions, forget_functions, pool_evidence
from interference.functions.thresholds import MODEL
from interference.functions.types import EstimatorOptions, SparseFit
from interference.profiles import function_profiles
from interference.training.engines import function_usage, output_tables
from interference.training.engines.base import SliceSummary, TrainingResult
from interference.training.engines.cluster_traits import estimate_full_nodes, pool_traits, related_codes
from interference.training.engines.new_versions import find_renewed

#: The key columns of the descriptive tables. Each table also has the column ``activations``.
TABLE_KEYS: Mapping[str, tuple[str, ...]] = {
    "function_stats": ("function", "node_type"),
    "profiles": ("function", "node_type"),
    "latencies": ("function", "node_type", "node"),
    "co_runner_sets": ("function", "node_type", "node", "co_runner_set"),
}
#: The entries of the attribution of which the largest value counts. All others are added up.
_MAXIMA = ("skew_max_ms", "skew_median_ms")
#: Pairs are only suspected if more than this share of the evidence may come from full nodes of unknown capacity.
_MAX_UNEXPLAINED_SHARE = 0.25
#: With fewer runs in a part, timing may fail to show that a function is related to another.
_MIN_RUNS_FOR_TIMING = 20


@dataclass(frozen=True, slots=True)
class Declarations:
    """The inputs of a model that belong to no slice.

    Attributes:
        declared: Resource profiles declared in imported files.
        workflows: Workflow documents.
        nodes: Node specifications, for their capacity.
        requests: The functions' CPU requests and limits.
        loads: The nodes' cores and their usual load.
    """

    declared: pa.Table = field(default_factory=EXPORT_TABLES["declared"].empty_table)
    workflows: pa.Table = field(default_factory=EXPORT_TABLES["workflows"].empty_table)
    nodes: pa.Table = field(default_factory=EXPORT_TABLES["nodes"].empty_table)
    requests: pa.Table = field(default_factory=lambda: _create_empty_table("function", "request", "limit"))
    loads: pa.Table = field(default_factory=lambda: _create_empty_table("node", *NodeLoad._fields))


def _create_empty_table(key: str, *numbers: str) -> pa.Table:
    return pa.schema([(key, pa.string()), *((name, pa.float64()) for name in numbers)]).empty_table()


def keep_evidence(summary: SliceSummary) -> SliceSummary:
    """Return a summary without the descriptive tables and counts, which only recent slices contribute."""
    return replace(summary, counts={}, attribution={}, peak_usage=SliceSummary().peak_usage, tables={})


def keep_description(summary: SliceSummary) -> SliceSummary:
    """Return a summary without the regressions."""
    return replace(summary, evidence=SliceSummary().evidence)


def pool_slices(old: SliceSummary, new: SliceSummary, options: EstimatorOptions) -> SliceSummary:
    """Add a newer slice to the summary so far."""
    if renewed := new.renewed | find_renewed(old.versions, new.versions):
        old = replace(old, evidence=forget_functions(old.evidence, renewed))
        if (profiles := old.tables.get("profiles")) is not None:
            is_current = ~np.isin(profiles["function"].to_pylist(), list(renewed))
            old = replace(old, tables={**old.tables, "profiles": profiles.filter(is_current)})
    tables = {**old.tables, **new.tables}
    for name in TABLE_KEYS.keys() & old.tables.keys() & new.tables.keys():
        tables[name] = _average_tables(old.tables[name], new.tables[name], TABLE_KEYS[name])
    if "co_runner_sets" in tables:
        tables["co_runner_sets"] = output_tables.keep_most_frequent(tables["co_runner_sets"])
    concurrency_us = new.concurrency_us
    is_recent = (new.first_start or 0) - (old.last_end or 0) < HOUR_US or None in (new.first_start, old.last_end)
    if concurrency_us < HOUR_US and is_recent and "concurrency" in old.tables.keys() & new.tables.keys():
        weight = min(1.0, (HOUR_US - concurrency_us) / old.concurrency_us)
        tables["concurrency"] = _add_concurrency(old.tables["concurrency"], weight, new.tables["concurrency"])
        concurrency_us = min(HOUR_US, concurrency_us + old.concurrency_us)
    attribution = dict(old.attribution)
    for name, value in new.attribution.items():
        attribution[name] = (max if name in _MAXIMA else sum)([attribution.get(name, 0.0), value])
    return SliceSummary(
        evidence=pool_evidence(old.evidence, new.evidence, options),
        traits=pool_traits(old.traits, new.traits),
        versions={**old.versions, **new.versions},
        first_start=old.first_start or new.first_start,
        last_end=new.last_end or old.last_end,
        counts=Counter(old.counts) + Counter(new.counts),
        attribution=attribution,
        peak_usage=tuple(map(max, old.peak_usage, new.peak_usage, strict=False)),
        tables=tables,
        concurrency_us=concurrency_us,
    )


def pool_parts(summaries: Iterable[SliceSummary], options: EstimatorOptions) -> SliceSummary:
    """Return a busy slice's summary from those of its parts, in time order.

    In a few minutes, the bursts of two functions can coincide by chance. So timing relates them only if it does in
    most of the parts in which both ran often.
    """
    pooled = SliceSummary()
    shown: list[tuple[frozenset[tuple[str, str]], set[str]]] = []
    for summary in summaries:
        renewed = pooled.renewed | summary.renewed | find_renewed(pooled.versions, summary.versions)
        pooled = replace(pool_slices(pooled, summary, options), renewed=renewed)
        evidence = summary.evidence
        frequent = {evidence.functions[fit.victim] for fit in evidence.fits if fit.rows >= _MIN_RUNS_FOR_TIMING}
        shown.append((summary.traits.related, frequent))

    def is_usual(pair: tuple[str, str]) -> bool:
        votes = [pair in related for related, frequent in shown if pair in related or frequent.issuperset(pair)]
        return 2 * sum(votes) > len(votes)

    related = frozenset(filter(is_usual, pooled.traits.related))
    return replace(pooled, traits=replace(pooled.traits, related=related, calls=pooled.traits.calls & related))


def _add_concurrency(old: pa.Table, weight: float, new: pa.Table) -> pa.Table:
    """Add a share of an earlier table of concurrency to one that covers less than an hour."""
    keys = ["node", "function"]
    amounts = ["running", "pods"]
    for name in amounts:
        old = old.set_column(old.column_names.index(name), old.field(name), pc.multiply(old[name], weight))
    rows = decode_dictionaries(pa.concat_tables([old, new]))
    sums = rows.group_by(keys, use_threads=False).aggregate([(name, "sum") for name in amounts])
    return sums.rename_columns({f"{name}_sum": name for name in amounts}).select(new.column_names).cast(new.schema)


def _average_tables(old: pa.Table, new: pa.Table, keys: Sequence[str]) -> pa.Table:
    """Merge the rows with equal keys. Means are weighted by ``activations`` and ignore missing values."""
    rows = decode_dictionaries(pa.concat_tables([old, new]))
    weight = to_floats(rows["activations"])
    terms = {}
    means = [name for name in rows.column_names if name not in (*keys, "activations")]
    for name in means:
        values = to_floats(rows[name])
        terms[name] = np.nan_to_num(values) * weight
        terms[f"{name} weight"] = np.isfinite(values) * weight
    terms["activations"] = rows["activations"]
    groups = pa.table({**{name: rows[name] for name in keys}, **terms}).group_by(keys, use_threads=False)
    sums = groups.aggregate([(name, "sum") for name in terms])
    columns = {name.removesuffix("_sum"): sums[name] for name in sums.column_names}
    for name in means:
        total = to_floats(columns[f"{name} weight"])
        columns[name] = from_floats(to_floats(columns[name]) / np.where(total > 0, total, np.nan))
    return pa.table({name: columns[name] for name in old.column_names}).cast(old.schema)


def build_model(summary: SliceSummary, declarations: Declarations, options: EstimatorOptions) -> TrainingResult:
    """Decide which pairs interfere, estimate each function's sensitivity and pressure, and rate its usage."""
    declared = _drop_bare_classes(declarations.declared)
    evidence = add_functions(summary.evidence, declared["function"].to_pylist())
    tables = {**output_tables.empty_slice_tables(), **summary.tables}
    names = evidence.functions
    fits = evidence.fits
    functions = pa.array(names, pa.string())
    node_types = pa.array(evidence.node_types, pa.string())
    traits = summary.traits
    stats = {
        (row["function"], row["node_type"]): (row["activations"], row["p50_ms"], row["p95_ms"])
        for row in tables["function_stats"].to_pylist()
    }
    measured = output_tables.read_profile_table(tables["profiles"], functions, node_types)
    capacity = function_profiles.node_capacity(declarations.nodes, np.array(summary.peak_usage), node_types)
    measured = replace(measured, share=measured.p50 / capacity[measured.node_type + 1])

    declared_share = function_profiles.read_declared_amounts(declared) / capacity[0]
    is_measured = np.isin(to_codes(declared["function"], functions), measured.function)
    shares = np.vstack([measured.share[measured.node_type < 0], declared_share[~is_measured]])
    limits = function_profiles.fit_level_thresholds(shares)
    levels = function_profiles.read_declared_levels(declarations.workflows, names)
    function_table = output_tables.build_function_table(
        names, evidence.node_types, stats, measured, declared, declared_share, levels, limits
    )

    may_be_full = traits.unexplained_rows > _MAX_UNEXPLAINED_SHARE * sum(fit.rows for fit in fits)
    model = InterferenceModel(options, related_codes(traits, functions), may_be_full=may_be_full)
    profiles = function_usage.select_profiles(function_table, names)
    hosts = set(tables["latencies"]["node"].to_pylist())
    usage = function_usage.build_usage(
        profiles, limits * capacity[0][:, None], declarations.requests, declarations.loads, hosts
    )
    is_sampled = np.array([evidence.sampled.get(name, 0.0) > MODEL.max_sampled for name in names], bool)
    pair_table = model.combine(fits, usage).predict(is_sampled)
    pairs = output_tables.build_pair_table(pair_table, evidence)
    metrics = {
        **{name: summary.counts.get(name, 0) for name in ("activations", "composites", "placed", "training_rows")},
        "left_out": summary.counts.get("left_out", 0),
        **_fit_metrics(names, [fit for fit in fits if (names[fit.victim], "") in stats]),
        "attribution": dict(summary.attribution),
        "pairs": count_statuses(pairs),
        "class_limits": dict(zip(function_profiles.RESOURCES, limits.tolist(), strict=True)),
        "disagreements": function_profiles.find_declared_mismatches(functions, measured, limits, levels),
        "capacity": dict(traits.capacity),
        "demand": dict(traits.demand),
        "may_be_full": may_be_full,
        "full_nodes": estimate_full_nodes(traits, tables["concurrency"], tables["latencies"]),
    }
    published = {name: tables[name] for name in ("latencies", "concurrency", "co_runner_sets")}
    descriptions = {
        "basis": function_usage.describe_bases(profiles, model),
        "doubt": function_usage.find_doubts(usage, model, is_sampled),
        "last_version": [evidence.last_versions.get(name, "") for name in names],
    }
    details = diagnostic_tables.build_fit_tables(functions, node_types, model, pair_table, descriptions)
    return TrainingResult({"pairs": pairs, "functions": function_table, **published}, metrics, details=details)


def _drop_bare_classes(declared: pa.Table) -> pa.Table:
    """Drop the rows that name a class and no usage, and so are no resource profiles."""
    has_usage = np.isfinite(function_profiles.read_declared_amounts(declared)).any(axis=1)
    return declared.filter(has_usage | declared["interference_class"].is_null().to_numpy())


def count_statuses(pairs: pa.Table) -> dict[str, int]:
    """Return the number of pairs with each status."""
    return dict(Counter(pairs["status"].cast(pa.string()).to_pylist()))


def _fit_metrics(names: Sequence[str], fits: Sequence[SparseFit]) -> dict[str, Any]:
    """Count the functions and those that could not be fitted, by reason, and list the drift of the others."""
    return {
        "functions": len(fits),
        "unfitted": dict(Counter(fit.reason for fit in fits if fit.reason)),
        "drift": {names[fit.victim]: round(fit.drift, 3) for fit in fits if np.isfinite(fit.drift)},
    }
