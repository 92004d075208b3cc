"""Draw the map of the cluster: a card for each node, in which a pod is as wide as its usage."""

from collections.abc import Callable, Mapping
from datetime import datetime
from typing import Final, get_args
from xml.etree.ElementTree import Element

from colocation_advisor.report.incidents import format_usage
from colocation_advisor.report.render.markup import element
from diagnosis.findings.node_map import NodeLoad, NodeMap, Role
from diagnosis.findings.short_names import omit_kinds
from featurestore.records.incidents import OTHER_PODS, SharedResource
from featurestore.store.reads.timelines import USAGE_COLUMNS
from pipeline.formats import capitalize, count_noun
from pipeline.times import format_time

MAP_TITLE: Final = "Who shares a node"
#: Wraps a text, given the page ("node" or "workload") and the name to which it may link.
Link = Callable[[str, str, str], Element]

_MAX_PODS: Final = 12
#: A narrower pod has no room for its name.
_MIN_LABELLED_SHARE: Final = 0.3


def render_map(
    node_map: NodeMap,
    until: datetime | None,
    link: Link = lambda text, page, name: element("span", "", text),
) -> Element:
    """Draw the nodes with a legend."""
    if not node_map.nodes:
        return element("p", "quiet", "No usage of any pod is stored for this selection.")
    nodes = node_map.nodes
    names = omit_kinds({pod.workload for loads in nodes.values() for load in loads.values() for pod in load.pods})
    cards = element("div", "map")
    for node, loads in nodes.items():
        card = element("article", "panel", element("h3", "", link(node, "node", node)))
        for resource in USAGE_COLUMNS:
            load = loads.get(resource)
            if load is None:
                card.append(element("p", "quiet", f"Its {resource.label} usage was not measured."))
                continue
            peers = [others[resource] for others in nodes.values() if resource in others]
            largest = max(peer.capacity or peer.usage for peer in peers)
            width = max(load.capacity or largest, load.usage) or 1.0
            card.extend([_describe_load(load, resource, until), _draw_pods(load, resource, width, names, link)])
        card.append(_list_workloads(loads, names, link))
        cards.append(card)
    text = "The wider a pod, the more it used."
    if node_map.total > len(nodes):
        text += f" These are the worst {len(nodes)} of {node_map.total:,} nodes."
    roles = [element("span", f"pod {role}", role) for role in ("culprit", "victim", "other")]
    return element("div", "", element("p", "pods quiet", *roles, text), cards)


def _choose_style(role: Role) -> str:
    return "culprit" if role == "culprit and victim" else role


def _describe_load(load: NodeLoad, resource: SharedResource, until: datetime | None) -> Element:
    text = format_usage(load.usage, resource)
    if load.capacity and load.usage >= load.capacity:  # The pods' peaks in a window need not coincide.
        text = f"full ({format_usage(load.capacity, resource)})"
    elif load.capacity:
        text += f" of {format_usage(load.capacity, resource)}"
    else:
        text += " (capacity unknown)"
    label = element("strong", "", capitalize(resource.label))
    at = format_time(load.at, until)
    if load.is_shortage:
        return element("p", "quiet", label, f" ran short. Highest sample: {text} at {at}")
    return element("p", "quiet", label, f" {text} at {at}")


def _draw_pods(
    load: NodeLoad, resource: SharedResource, width: float, names: Mapping[str, str], link: Link
) -> Element:
    """Draw one bar. The list below it has the same links for the keyboard and for screen readers."""
    bar = element("svg", "load", aria_hidden="true")
    if load.capacity:
        bar.append(element("rect", "track", width="100%", height="100%"))
    left = 0.0
    for pod in load.pods[:_MAX_PODS]:
        share = pod.usage / width
        title = element("title", "", f"{names.get(pod.name, pod.name)}: {format_usage(pod.usage, resource)}")
        box = element("svg", f"pod {_choose_style(pod.role)}", title, x=f"{left:.2%}", width=f"{share:.2%}")
        box.append(element("rect", width="100%", height="100%"))
        if share >= _MIN_LABELLED_SHARE:
            box.append(element("text", "", names[pod.workload], x=6, y=19))
        target = pod.workload != OTHER_PODS and link("", "workload", pod.workload).get("href")
        bar.append(element("a", "", box, href=target, tabindex=-1) if target else box)
        left += share
    if rest := load.pods[_MAX_PODS:]:
        usage = sum(pod.usage for pod in rest)
        title = element("title", "", f"{count_noun(len(rest), 'more pod')}: {format_usage(usage, resource)}")
        box = element("rect", "", title, x=f"{left:.2%}", width=f"{usage / width:.2%}", height="100%")
        bar.append(element("g", "pod", box))
    return bar


def _list_workloads(loads: Mapping[SharedResource, NodeLoad], names: Mapping[str, str], link: Link) -> Element:
    roles = {pod.workload: pod.role for load in loads.values() for pod in load.pods}
    roles.pop(OTHER_PODS, None)
    workloads = sorted(roles, key=lambda name: get_args(Role).index(roles[name]))
    line = element("p", "pods")
    for name in workloads[:_MAX_PODS]:
        role = roles[name]
        remark = ", also a victim" if role == "culprit and victim" else None
        label = link(names[name], "workload", name)
        line.append(element("span", f"pod {_choose_style(role)}", label, remark, title=role))
    if rest := workloads[_MAX_PODS:]:
        line.append(element("span", "quiet", f"and {len(rest):,} more"))
    return line
