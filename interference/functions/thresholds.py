"""The thresholds of the function model. The serving processes import this module, so it must not import SciPy.

`featurestore.records.verdicts.THRESHOLDS` has the probabilities of the verdicts, which services share.
"""

import math
from dataclasses import dataclass
from typing import Final

#: Half the width of a 90 % interval, in standard deviations.
Z_90: Final = 1.645


@dataclass(frozen=True, slots=True, kw_only=True)
class ModelThresholds:
    """The limits at which the model changes an answer. Errors refer to log(1 + slowdown).

    Attributes:
        systematic_error: The error from partial overlaps and clock skew. More data does not reduce it.
        relative_error: A further error, as a share of the effect, because the regression only approximates how
            partial and multiple overlaps add up.
        node_doubt_error: Likewise for wrongly inferred nodes, times the root of the share of doubtful nodes.
        overlap_error: The error of what one overlap shows, as a share of its delay. A run may be slow for any reason.
        clear_se: An effect is clear from this many standard errors on.
        confirmation_se: Runs on the aggressor's node must be slower than runs elsewhere by this many.
        own_probability: A found pair needs this probability under the default prior, so that other pairs cannot
            accuse it against its own runs.
        min_own_precision: A pair is inseparable if related functions leave it less than this share of its precision.
        max_passed_on: A caller only passes on its callee's slowdown if its own is below this share of it.
        tail_doubt: A pair is not cleared if an effect on a part of the runs has these odds. The probability alone
            would not do, because few runs reveal such an effect.
        max_sampled: A function's runs are incomplete if more than this share comes from sampled periods.
        full_load: From this CPU utilisation on, a node is full, and a function's usage is only a lower bound.
        new_usage: A new version starts from its own usage if it uses this many times more or fewer cores.
        high_side: A function is noisy, or sensitive, from this probability on. Its other side is then decided by
            what is more likely.
        low_side: It is neutral if both probabilities are at most this. A wrong "neutral" hides harm.
        found_pairs: With this many found pairs, half of the usual score makes a side high. A service needs this many
            verdicts for a low side.
    """

    systematic_error: float = 0.016
    relative_error: float = 0.13
    node_doubt_error: float = 0.5
    overlap_error: float = 0.5
    clear_se: float = 3.0
    confirmation_se: float = 2.0
    own_probability: float = 0.5
    min_own_precision: float = 0.05
    max_passed_on: float = 0.8
    tail_doubt: float = 0.004
    max_sampled: float = 0.5
    full_load: float = 0.9
    new_usage: float = 2.0
    high_side: float = 0.8
    low_side: float = 0.08
    found_pairs: int = 3


MODEL: Final = ModelThresholds()


def evidence_factor_to_halve(low: float, high: float) -> float | None:
    """Return how many times as much data is needed to halve the width of a slowdown estimate's 90 % interval.

    Return None if no amount of data is enough, because of the systematic error.
    """
    variance = (math.log1p(high) - math.log1p(low)) ** 2 / (2 * Z_90) ** 2
    target_sampling_variance = variance / 4 - MODEL.systematic_error**2
    return (variance - MODEL.systematic_error**2) / target_sampling_variance if target_sampling_variance > 0 else None
