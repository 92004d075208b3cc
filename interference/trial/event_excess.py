"""An exact sequential test of whether an event, such as staying Pending, is more frequent in the advised arm.

If the advice does not cause the event, knowing whether it occurred does not help to guess a pod's arm. The test
multiplies the likelihood ratios of such guesses, and averages the product over a grid of event rates. The result is a
nonnegative supermartingale, so by Ville's inequality it ever reaches ``1 / alpha`` with probability at most alpha.
See Ramdas, Grünwald, Vovk and Shafer, "Game-theoretic statistics and safe anytime-valid inference" (2023).

The test needs no minimum sample size, and events that affect both arms alike, such as a full cluster, cancel out.
"""

from typing import Final

import numpy as np

from featurestore.array_types import Floats, Mask

_HELD_OUT_RATES: Final = np.repeat([0.001, 0.03, 0.2, 0.6], 5)
_ADVISED_RATES: Final = _HELD_OUT_RATES + (1 - _HELD_OUT_RATES) * np.tile([0.01, 0.05, 0.2, 0.5, 0.95], 4)


def compute_log_evidence(occurred: Mask, advised: Mask, holdout_share: Floats) -> Floats:
    """Compute the logarithm of the evidence for an excess in the advised arm, after each sample.

    Args:
        occurred: Whether the event occurred for each pod or period, shape (n_samples,).
        advised: Whether each sample is in the advised arm.
        holdout_share: The probability of the held-out arm with which each sample was drawn.

    Returns:
        Shape (n_samples,). A value above ``-log(alpha)`` is significant at level alpha.
    """
    occurred = occurred[:, None]
    advised = advised[:, None]
    share = holdout_share[:, None]
    if_advised = np.where(occurred, _ADVISED_RATES, 1 - _ADVISED_RATES)
    if_held_out = np.where(occurred, _HELD_OUT_RATES, 1 - _HELD_OUT_RATES)
    ratios = np.where(advised, if_advised, if_held_out) / ((1 - share) * if_advised + share * if_held_out)
    log_products = np.cumsum(np.log(ratios), axis=0)
    largest = log_products.max(axis=1)
    log_mean: Floats = largest + np.log(np.exp(log_products - largest[:, None]).mean(axis=1))
    return log_mean


def shows_excess(occurred: Mask, advised: Mask, holdout_share: Floats, alpha: float) -> bool:
    """Return whether all samples together show an excess at level alpha. See `compute_log_evidence`."""
    if not occurred[advised].any():  # The test would only notice that chance has made the advised arm small.
        return False
    return bool(compute_log_evidence(occurred, advised, holdout_share)[-1] > -np.log(alpha))
