"""Convert resource usage to the classifier's features, without the slow import of scikit-learn."""

import numpy as np
import pandas as pd

from interference.profiles.function_profiles import AMOUNTS, RESOURCES, SMALL_AMOUNTS


def encode_usage(usage: pd.DataFrame) -> pd.DataFrame:
    """Replace the amounts by their logarithms and the levels by 0, 1 and 2, and keep all other columns."""
    features = usage.copy()
    for name, small in zip(AMOUNTS, SMALL_AMOUNTS, strict=True):
        if name in usage:  # Differences between tiny amounts mean nothing, and must not look large on the log scale.
            features[name] = np.log(usage[name].astype(float).clip(lower=0.0) + small / 10)
    for name in RESOURCES:
        if name in usage and not pd.api.types.is_numeric_dtype(usage[name]):
            features[name] = usage[name].map({"low": 0.0, "medium": 1.0, "high": 2.0}).astype(float)
    return features
