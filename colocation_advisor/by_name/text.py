"""Format the reply to a query by name for the terminal."""

from colocation_advisor.by_name.reply import AvoidedWorkload, NamedRecommendation, NodeChoice
from jobs.runtime.json_conversion import escape_unprintable
from jobs.runtime.text_wrapping import format_list, wrap_text
from pipeline.formats import format_minute, format_share
from pipeline.yaml_output import dump_yaml


def format_named(result: NamedRecommendation) -> str:
    """Return the class, a section for each list that is not empty, and the affinity."""
    name = "noisy and sensitive" if result.interference_class == "both" else result.interference_class
    heading = f"{result.workload} is {name}, {result.class_basis}."
    if result.class_source is None:
        heading = f"The class of {result.workload} is unknown."
    if result.is_stale:
        heading += f" The data is from {format_minute(result.updated)} UTC; run colocate collect and colocate learn."
    hardware = [f"{each.requirement}{'' if each.is_required else ' (preferred)'}" for each in result.hardware]
    lists = {
        "Keep it away from": list(map(_describe_opponent, result.avoid)),
        "Best nodes": list(map(_describe_node, result.nodes)),
        "Declared hardware": hardware,
        "Host constraints": result.host_constraints,
    }
    sections = [wrap_text(escape_unprintable(heading))]
    sections += [f"{title}:\n{format_list(items)}" for title, items in lists.items() if items]
    sections.append(wrap_text(escape_unprintable(result.summary)))
    if result.affinity:
        sections.append(dump_yaml({"affinity": result.affinity}, default_flow_style=None).rstrip())
    return "\n\n".join(sections) + "\n"


def _describe_opponent(opponent: AvoidedWorkload) -> str:
    clauses = []
    if opponent.kills_pods:
        clauses.append("pods were killed or evicted")
    if opponent.slowdown_suffered is not None:
        clauses.append(f"slows it down by {format_share(opponent.slowdown_suffered)}")
    if opponent.slowdown_caused is not None:
        clauses.append(f"is slowed down by {format_share(opponent.slowdown_caused)}")
    return f"{opponent.workload}: {'; '.join(clauses) or 'harm in incidents'}"


def _describe_node(node: NodeChoice) -> str:
    clauses = [] if node.added_time is None else [f"adds {format_share(node.added_time)}"]
    if node.risk != "none":
        clauses.append("pods could be killed there" if node.risk == "kill" else "it has an open problem")
    return f"{node.name}: {'; '.join(clauses)}" if clauses else node.name
