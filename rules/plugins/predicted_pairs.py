"""Offer preferred anti-affinity for pairs of functions that probably interfere, but have not been measured.

This is no placement rule. The terms are not part of the patch, so they displace nothing, and the webhook never adds
them. A pair's probability is that of the pair table. The table predicts only the functions with the most data. For
the others, it is the probability that the victim is sensitive times the probability that the aggressor is noisy.
"""

from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, Final

import msgspec
import numpy as np

from featurestore.records.interference_classes import InterferenceClass
from featurestore.records.verdicts import THRESHOLDS, PairStatus
from rules.affinity.pod_terms import anti_affinity_terms
from rules.framework.request import Request
from rules.view.policy_settings import Policy
from rules.view.view import View

#: The lowest weight that Kubernetes allows, so that a measured term weighs more.
_WEIGHT: Final = 1


@dataclass(frozen=True, slots=True)
class PredictedTerms:
    """Optional anti-affinity that rests on predictions.

    Attributes:
        avoided: The functions to avoid, beginning with those that run most often.
        terms: Entries for ``podAntiAffinity.preferredDuringSchedulingIgnoredDuringExecution``.
    """

    avoided: tuple[str, ...]
    terms: tuple[Mapping[str, Any], ...]


def offer_predicted_terms(
    request: Request, view: View, policy: Policy, measured: Collection[str]
) -> PredictedTerms | None:
    """Return terms for as many predicted pairs as `Policy.max_pairs` allows besides the `measured` ones, if any."""
    function = request.identity.function
    if function < 0 or not request.identity.is_function:
        return None
    functions = view.functions
    likely = {*_predict_partners(function, view, is_victim=True), *_predict_partners(function, view, is_victim=False)}
    ranked = sorted(likely, key=lambda other: (-functions.activations[other], other))
    names = [functions.names[other] for other in ranked if functions.names[other] not in measured]
    names = names[: max(policy.max_pairs - len(measured), 0)]
    if not names:
        return None
    terms = anti_affinity_terms(
        names,
        policy,
        weight=_WEIGHT,
        all_namespaces=policy.may_cross_namespaces(request.pod.namespace),
        function_exists=functions.index.__contains__,
    )
    return PredictedTerms(tuple(names), tuple(msgspec.json.decode(term.encoded.raw) for term in terms))


def _predict_partners(function: int, view: View, *, is_victim: bool) -> Iterator[int]:
    """Yield the likely aggressors of a victim, or the likely victims of an aggressor."""
    pairs = view.pairs
    rows = pairs.rows_as_victim(function) if is_victim else pairs.rows_as_aggressor(function)
    others = (pairs.aggressor if is_victim else pairs.victim)[rows]
    status = np.array(pairs.status, object)[pairs.status_of[rows]]
    is_likely = (status == PairStatus.PREDICTED) & (pairs.probability[rows] >= THRESHOLDS.found)
    yield from others[is_likely].tolist()

    profiles = view.snapshot.profiles
    own = profiles.get(view.functions.names[function])
    if own is None:
        return
    judged = {function, *others[status != PairStatus.UNKNOWN].tolist()}
    for name, profile in profiles.items():
        other = view.functions.index.get(name)
        if other is None or other in judged or view.functions.is_workload[other]:
            continue
        victim, aggressor = (own, profile) if is_victim else (profile, own)
        if _combine_sides(victim, aggressor) >= THRESHOLDS.found:
            yield other


def _combine_sides(victim: Mapping[str, Any], aggressor: Mapping[str, Any]) -> float:
    """Return the probability that the victim is sensitive and the aggressor is noisy, or 0 if both were measured.

    Measured classes are averages over different neighbours. Only the classifier's test of skill shows that classes
    follow usage in this cluster.
    """
    if victim["sensitive_probability"] is None and aggressor["noisy_probability"] is None:
        return 0.0
    return _read_side(victim, InterferenceClass.SENSITIVE) * _read_side(aggressor, InterferenceClass.NOISY)


def _read_side(profile: Mapping[str, Any], side: InterferenceClass) -> float:
    probability: float | None = profile[f"{side}_probability"]
    if probability is None:
        return float(profile["interference_class"] in (side, InterferenceClass.BOTH))
    return probability
