"""The sentences on one pair's evidence that ``colocate interference`` and the web UI share."""

from collections.abc import Iterator, Mapping
from typing import Any

from pipeline.formats import format_percent, format_slowdown

Explanation = Mapping[str, Any]

#: Labels for the covariates whose stored names are not self-explanatory.
_COVARIATE_LABELS = {
    "pace of the node": "recent slowness of the node",
    "slow change": "drift over time",
    "spell of a node": "temporary node effects",
}


def describe_evidence(explanation: Explanation) -> Iterator[str]:
    """Describe the data behind a result of `explain_pair` or `explain_window_pair`."""
    if windows := explanation.get("windows"):
        yield from windows["observations"]
        return
    evidence = explanation["evidence"]
    estimate = explanation["estimate"]
    victim = explanation["victim"]
    total = f" of {evidence['runs']:,}" if evidence["runs"] else ""
    yield (
        f"{evidence['activations']:,}{total} activations of {victim} overlapped with {explanation['aggressor']}"
        f" (a brief overlap counts less, so this is worth {evidence['effective_overlaps']:,.1f} runs side by side)."
    )
    if estimate["slowdown"] is not None:
        significance = {True: " This is unlikely to be chance.", False: " This could be chance.", None: ""}
        yield (
            f"The data of this pair alone gives {format_slowdown(estimate['slowdown'])}, with a standard error of"
            f" {format_percent(estimate['error'])}.{significance[estimate['beyond_chance']]}"
        )


def describe_checks(explanation: Explanation) -> Iterator[str]:
    """Describe the covariates and the placebo test."""
    if explanation["covariates"]:
        covariates = ", ".join(
            f"{_COVARIATE_LABELS.get(name, name)} {format_percent(effect)}"
            for name, effect in explanation["covariates"].items()
        )
        yield f"The estimate is adjusted for these factors (with their effect on the run time): {covariates}."
    if placebo := explanation["placebo"]:
        yield f"Placebo test: {placebo['meaning']}."
