"""The classes of an interference profile, and its wording.

`interference.profiles.interference_profiles` computes the profiles. This module is separate because the server
must not import scikit-learn.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping
from enum import StrEnum
from typing import Any, Final


class InterferenceClass(StrEnum):
    """Whether a workload slows down a typical neighbour (noisy), and is slowed down by one (sensitive)."""

    NOISY = "noisy"
    SENSITIVE = "sensitive"
    BOTH = "both"
    NEUTRAL = "neutral"
    UNKNOWN = "unknown"


#: The two questions that the classifier answers.
SIDES: Final = (InterferenceClass.NOISY, InterferenceClass.SENSITIVE)
#: The class by whether the caused and the suffered side are high.
CLASS_BY_SIDES: Final = {
    (True, True): InterferenceClass.BOTH,
    (True, False): InterferenceClass.NOISY,
    (False, True): InterferenceClass.SENSITIVE,
    (False, False): InterferenceClass.NEUTRAL,
}
#: A side is high from this score on. It is the smallest slowdown that counts as interference in a pair.
MIN_SCORE: Final = 0.05
#: The order in which tables list the classes.
CLASS_ORDER: Final = (InterferenceClass.BOTH, *SIDES, InterferenceClass.NEUTRAL, InterferenceClass.UNKNOWN)


class ClassSource(StrEnum):
    """Whether a class comes from the workload's own runs or windows alone, from its usage, or from a user."""

    MEASURED = "measured"
    PREDICTED = "predicted"
    IMPORTED = "imported"


_UNMEASURED_SOURCES: Final = (ClassSource.PREDICTED, ClassSource.IMPORTED)


class ClassReason(StrEnum):
    """Why a class is unknown, or what a known class does not say."""

    NO_PAIRS = "no_pairs"
    NO_USAGE = "no_usage"
    NO_USABLE_RUNS = "no_usable_runs"
    CONSTANT_DURATION = "constant_duration"
    NO_NEIGHBOURS = "no_neighbours"
    INSEPARABLE = "inseparable"
    NO_NODE_SIZE = "no_node_size"
    FULL_NODES = "full_nodes"
    IN_DOUBT = "in_doubt"
    INCONCLUSIVE = "inconclusive"
    MAY_BE_NOISY = "may_be_noisy"
    MAY_BE_SENSITIVE = "may_be_sensitive"
    SINGLE_PAIRS = "single_pairs"
    SAMPLED = "sampled"


_NO_PAIRS: Final = "no slowdown of any of its pairs could be estimated yet"
_FEW_RUNS: Final = "its runs do not tell yet"
_EXPLANATIONS: Final[Mapping[str, str]] = {
    ClassReason.NO_PAIRS: _NO_PAIRS,
    ClassReason.NO_USABLE_RUNS: "none of its runs succeeded on a known node",
    ClassReason.CONSTANT_DURATION: "all its runs have the same recorded duration, so no slowdown can show",
    ClassReason.NO_NEIGHBOURS: "it has hardly ever run at the same time as a neighbour",
    ClassReason.INSEPARABLE: "it always runs with the same neighbours, so there is nothing to compare with",
    ClassReason.NO_USAGE: f"{_FEW_RUNS}, and its usage is unknown: that needs the placement and the windows of a pod"
    " with warm runs, or colocate import profiles",
    ClassReason.NO_NODE_SIZE: f"{_FEW_RUNS}, and a prediction needs the size of the nodes (colocate import nodes)",
    ClassReason.FULL_NODES: f"{_FEW_RUNS}, and its nodes are so full that a busy function looks idle",
    ClassReason.IN_DOUBT: f"{_FEW_RUNS}, and its usage fits more than one class",
    ClassReason.INCONCLUSIVE: "it has too few runs next to neighbours, or their durations vary too much",
    ClassReason.MAY_BE_NOISY: "there is too little data to tell whether it is noisy",
    ClassReason.MAY_BE_SENSITIVE: "there is too little data to tell whether it is sensitive",
    ClassReason.SAMPLED: "its traces or those of its neighbours may be sampled, which hides their overlaps;"
    " if no sampler drops spans, set traces.complete = true",
    ClassReason.SINGLE_PAIRS: "single pairs do interfere (colocate interference)",
}


def describe_profile(profile: Mapping[str, Any]) -> str:
    """Describe a row with the columns of `featurestore.schemas.INTERFERENCE_PROFILES`, starting with its class."""
    name = spell_class(profile["interference_class"])
    if basis := profile.get("class_basis") or profile["class_source"]:
        name = f"{name}, {basis}"
    clauses = []
    if profile["class_source"] == ClassSource.MEASURED:
        if profile["slowdown_caused"] is not None:
            size = _describe_size(profile["slowdown_caused"], profile["caused_through"])
            clauses.append(f"slows an average neighbour by {size}")
        if profile["slowdown_suffered"] is not None:
            size = _describe_size(profile["slowdown_suffered"], profile["suffered_through"])
            clauses.append(f"an average neighbour slows it by {size}")
    if profile["class_reason"]:
        clauses.append(explain_class_reason(profile["class_reason"]))
    if profile.get("earlier_class"):
        clauses.append(f"before version {profile['version']}, it was {spell_class(profile['earlier_class'])}")
    return f"{name}: {'; '.join(clauses)}" if clauses else name


def explain_class_reason(reason: str) -> str:
    """Return the clause for a `ClassReason`."""
    return _EXPLANATIONS.get(reason, _NO_PAIRS)


def spell_class(name: str | None) -> str:
    """Return the name of a class for a place in which "both" alone would be unclear."""
    return "noisy and sensitive" if name == InterferenceClass.BOTH else str(name or InterferenceClass.UNKNOWN)


def format_sensitivity(sensitivity: float) -> str:
    """Format a sensitivity for the tables of the page and of the command."""
    return f"{100 * sensitivity:,.1f} %"


def format_pressure(pressure: float) -> str:
    """Format a pressure for the tables of the page and of the command."""
    return f"{pressure:,.2f}"


def expand_class(name: str) -> tuple[str, ...]:
    """Return the classes that a filter selects: "noisy" and "sensitive" include "both"."""
    return (name, InterferenceClass.BOTH.value) if name in SIDES else (name,)


def label_class(profile: Mapping[str, Any]) -> str:
    """Return the class of a profile for a table, such as "noisy" or "noisy (predicted)"."""
    name = profile["interference_class"] or InterferenceClass.UNKNOWN
    source = profile["class_source"]
    return f"{name} ({source})" if source in _UNMEASURED_SOURCES else str(name)


def count_classes(profiles: Iterable[Mapping[str, Any]]) -> dict[str, str]:
    """Return the size of each class that occurs, such as "12 (3 predicted)", in `CLASS_ORDER`."""
    sources = defaultdict[str, Counter[str]](Counter)
    for profile in profiles:
        sources[profile["interference_class"] or InterferenceClass.UNKNOWN][profile["class_source"]] += 1
    counts = {}
    for name in filter(sources.__contains__, CLASS_ORDER):
        sizes = sources[name]
        parts = ", ".join(f"{sizes[source]:,} {source}" for source in _UNMEASURED_SOURCES if sizes[source])
        counts[name.value] = f"{sizes.total():,} ({parts})" if parts else f"{sizes.total():,}"
    return counts


#: The figures of the classifier for each measured class, which a model saves under ``CLASS/NAME``.
CLASS_SCORES: Final = ("precision", "recall", "baseline_precision", "baseline_recall")
PREDICTED_COUNTS: Final = {name: f"predicted_{name}" for name in CLASS_BY_SIDES.values()}


def read_class_scores(figures: Mapping[str, float]) -> dict[str, dict[str, float | None]]:
    """Return the `CLASS_SCORES` and `PREDICTED_COUNTS` of each class, or nothing if the classifier was not tested."""
    columns = (*CLASS_SCORES, *PREDICTED_COUNTS.values())
    scores = {name: {column: figures.get(f"{name}/{column}") for column in columns} for name in PREDICTED_COUNTS}
    return {name.value: row for name, row in scores.items() if row[PREDICTED_COUNTS[name]] is not None}


def describe_classifier(figures: Mapping[str, float]) -> str:
    """Describe the classifier's accuracy in one line, or return "" if it was not tested.

    `figures` has the keys ``noisy/accuracy`` and ``noisy/examples``, and those of ``sensitive``.
    """
    clauses = []
    for side in SIDES:
        if f"{side}/accuracy" in figures:
            accuracy = f"{100 * figures[f'{side}/accuracy']:.0f} %"
            clauses.append(f"{accuracy} for {side} (tested on {figures[f'{side}/examples']:,.0f} functions)")
    if not clauses:
        return ""
    return f"Accuracy of the classifier: {'; '.join(clauses)}."


def _describe_size(slowdown: float, resource: str) -> str:
    size = f"{100 * slowdown:.0f} %"
    if resource:
        return f"{size} (probably through {resource})"
    return size
