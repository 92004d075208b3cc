"""Render the text of ``colocate interference VICTIM AGGRESSOR``, which explains one slowdown estimate."""

from collections.abc import Iterable, Mapping
from typing import Any

from colocation_advisor.cli.output import render_table
from colocation_advisor.report.pair_wording import Explanation, describe_checks, describe_evidence
from jobs.runtime.json_conversion import escape_unprintable
from jobs.runtime.text_wrapping import format_list, wrap_text
from pipeline.formats import format_slowdown

#: Maximum number of nodes in the table of overlaps.
_MAX_NODES = 5
_ESTIMATE_NOTE = "This is a model's estimate for a fully busy neighbour. colocate findings shows the measured harm."


def render_explanation(explanation: Explanation) -> str:
    """Render a result of `explain_pair` or `explain_window_pair`, with the conclusion first."""
    node_type = f" on node type {explanation['node_type']}" if explanation["node_type"] else ""
    heading = f"Effect of {explanation['aggressor']} on {explanation['victim']}{node_type}: {explanation['verdict']}"
    sections = [
        escape_unprintable(heading),
        wrap_text(f"Result: {explanation['summary']}.") + "\n" + wrap_text(f"Meaning: {explanation['meaning']}."),
        wrap_text(_ESTIMATE_NOTE) if explanation["slowdown"] is not None else "",
        _section("Evidence", describe_evidence(explanation)),
        _section("What to do", explanation.get("advice", ())),
        _render_nodes(explanation),
        _section("Checks", describe_checks(explanation)),
        _describe_reverse(explanation["other_direction"]),
        _section("To improve the estimate", explanation["missing"]),
        _describe_model(explanation["model"], explanation["cluster"]),
    ]
    return "\n\n".join(filter(None, sections)) + "\n"


def _section(heading: str, items: Iterable[str]) -> str:
    body = format_list(items)
    return f"{heading}:\n{body}" if body else ""


def _render_nodes(explanation: Explanation) -> str:
    nodes = explanation["evidence"]["nodes"]
    if not nodes:
        return ""
    rows = [{**node, "activations": node["runs"]} for node in nodes[:_MAX_NODES]]
    table = render_table(("node", "node_type", "from", "to", "activations"), rows, "Overlaps by node:").rstrip()
    return f"{table}\nand {len(nodes) - _MAX_NODES} more nodes" if len(nodes) > _MAX_NODES else table


def _describe_reverse(pair: Mapping[str, Any] | None) -> str:
    if pair is None:
        return ""
    text = f"Reverse effect of {pair['aggressor']} on {pair['victim']}: {pair['verdict']}"
    if pair["probability"] is not None:
        slowdown, low, high = (format_slowdown(pair[name]) for name in ("slowdown", "low", "high"))
        text += f", {slowdown} ({low} to {high}), probability {pair['probability']:.2f}"
    return wrap_text(f"{text}.")


def _describe_model(model: Mapping[str, Any], cluster: str) -> str:
    if not model.get("model"):
        return wrap_text(f"Cluster {cluster} has no model yet.")
    number = f"{model['number']} " if model.get("number") else ""
    reason = f", {model['reason']}" if model.get("reason") else ""
    return wrap_text(f"Cluster {cluster}, model {number}({model['model']}{reason}).")
