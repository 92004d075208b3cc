"""Summarise the sampling of traces for the report of a training."""

from collections.abc import Mapping
from statistics import median

from featurestore.store.reads.sampling import Sample


def summarize_samples(samples: Mapping[str, Sample]) -> dict[str, float]:
    """Return the figures for `featurestore.records.sampling.describe_sampling`, or none if all runs are there."""
    if not samples:
        return {}
    shares = [sample.share for sample in samples.values() if not sample.is_distorted]
    return {"sampled": len(shares), "share": median(shares or [1.0]), "distorted": len(samples) - len(shares)}
