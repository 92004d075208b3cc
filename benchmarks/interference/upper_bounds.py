"""Compare figures that miss their aim with reference methods that have privileged information."""

from collections.abc import Sequence

from benchmarks.reporting import Figure

_REFERENCE_METHODS = {
    "latent": "knows every function's demand and sensitivity, but sees no activations",
    "informed": "applies Bayes' rule to our estimates, knowing all demands, sensitivities and the simulator's model",
    "oracle": "knows each activation's input size, and predicts unseen pairs from the true labels of the seen pairs",
    "calibrated": "scores our probabilities against labels drawn from them, which leaves only sampling noise",
}


def explain_missed_aims(figures: Sequence[Figure]) -> list[str]:
    """Return lines that show what the reference methods reach for each figure that misses its aim."""
    rows = []
    for figure in figures:
        if "aim" not in figure.references or _reaches_aim(figure, figure.value):
            continue
        scores = {name: figure.references[name] for name in _REFERENCE_METHODS if name in figure.references}
        listing = ", ".join(f"{name} {score:.3f}" for name, score in scores.items()) or "no reference methods"
        reached_by = ", ".join(name for name, score in scores.items() if _reaches_aim(figure, score)) or "none"
        aim = figure.references["aim"]
        rows.append(f"- {figure.name}: {figure.value:.3f}, aim {aim:.2f}; {listing}; aim reached by: {reached_by}")
    if not rows:
        return []
    heading = "Figures that miss their aim, compared with methods whose information no real cluster provides:"
    return ["", heading, *rows, "", *(f"- {name}: {meaning}" for name, meaning in _REFERENCE_METHODS.items())]


def _reaches_aim(figure: Figure, value: float) -> bool:
    aim = figure.references["aim"]
    return value <= aim if figure.goal.startswith("<=") else value >= aim
