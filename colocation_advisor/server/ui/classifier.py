"""The classifier's cross-validated confusion matrix, for the page Workloads."""

from collections.abc import Mapping
from typing import Final

from colocation_advisor.report.render.html import build_table, collapse
from colocation_advisor.report.render.markup import element
from colocation_advisor.server.ui.context import Content
from colocation_advisor.server.ui.parts import note
from featurestore.records.interference_classes import CLASS_SCORES, PREDICTED_COUNTS, read_class_scores
from pipeline.formats import capitalize

_HEADERS: Final = [
    "Measured class",
    *(f"#{capitalize(column.replace('_', ' '))}" for column in (*PREDICTED_COUNTS.values(), *CLASS_SCORES)),
]
_HELP: Final = (
    "Each measured function is predicted from its usage by a model that has not seen it. Precision is the share of a"
    " class's predictions that were right, and recall the share of its functions that were found. The baseline always"
    " guesses the most frequent class."
)


def render_classifier_scores(figures: Mapping[str, float]) -> Content:
    """Show how the functions of each measured class were predicted, if the classifier was tested."""
    rows = []
    for name, scores in read_class_scores(figures).items():
        counts = [f"{scores[column]:,.0f}" for column in PREDICTED_COUNTS.values()]
        rows.append([name, *counts, *(_format_share(scores[column]) for column in CLASS_SCORES)])
    if rows:
        table = build_table("Confusion matrix", _HEADERS, rows)
        yield collapse("How good is the classifier?", element("div", "", table, note(_HELP)))


def _format_share(share: float | None) -> str:
    return "-" if share is None else f"{100 * share:.0f} %"
