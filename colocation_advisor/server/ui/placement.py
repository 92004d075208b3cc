"""The webhook's decisions, the form that asks for a recommendation, and the trials."""

from collections.abc import Sequence
from pathlib import Path
from typing import Final, cast
from xml.etree.ElementTree import Element

import msgspec

from colocation_advisor.manifest_evaluation import load_cluster, recommend_release
from colocation_advisor.report.blocks import Patch
from colocation_advisor.report.recommendation import describe_outcome, tabulate_nodes
from colocation_advisor.report.release import find_verdict, outline_release
from colocation_advisor.report.render.html import build_table, collapse, render_block
from colocation_advisor.report.render.markup import element
from colocation_advisor.report.trials.trial_html import render_trials
from colocation_advisor.report.wording import build_shortener
from colocation_advisor.server.api.recommendations import MAX_WORKLOADS
from colocation_advisor.server.ui.context import Content, Context, Row
from colocation_advisor.server.ui.listing import (
    Cell,
    TitledTable,
    node_cell,
    render_filters,
    render_listing,
    render_select,
    time_cell,
    workload_cell,
)
from colocation_advisor.server.ui.parts import bullets, link_served_cluster, note, panel, tiles
from jobs.release_input import ReleaseInput, parse_release
from jobs.runtime.json_conversion import to_jsonable
from jobs.runtime.litestar_setup import MAX_YAML_BYTES
from pipeline.errors import BadInput, ColocationError
from pipeline.file_io import decode_text
from pipeline.formats import capitalize, format_share, join_names
from pipeline.objects.yaml_loader import parse_documents
from pipeline.workload_names import WorkloadName
from pipeline.yaml_output import dump_yaml
from rules.recommend import RankedNode
from rules.view.policy_settings import MODES, Mode

#: Only this many of the newest decisions that match the search can be sorted.
_MAX_DECISIONS: Final = 500
_PAGE_SIZE: Final = 10
_MAX_NODES: Final = 20
_EXAMPLE_POD_SPEC: Final = {"containers": [{"name": "main", "image": "example"}]}
_EXAMPLE_KINDS: Final = {
    "deployment": ("apps/v1", "Deployment"),
    "statefulset": ("apps/v1", "StatefulSet"),
    "job": ("batch/v1", "Job"),
    "rollout": ("argoproj.io/v1alpha1", "Rollout"),
}


def render_placement(context: Context) -> Content:
    """Offer to check a manifest, and show what the webhook did and whether that helps."""
    advice = context.backend.settings.advice
    modes = [f"{mode} in {namespace}" for namespace, mode in advice.namespaces.items()]
    yield element("h1", "", "Placement")
    has_api = any(each.kubernetes for each in context.backend.settings.clusters if each.name == context.cluster)
    form = [_render_form(context), element("div", id="answer", aria_live="polite")]
    if not (has_api or len(context.table("nodes"))):
        form = [note("No node of this cluster has been collected or imported, so no manifest can be checked here.")]
    yield panel("Ask for a recommendation", *form)
    yield note(
        f"The webhook's mode is {join_names([f'{advice.mode} by default', *modes], _PAGE_SIZE)}."
        " In mode observe, it records its advice and changes no pod."
    )
    yield from link_served_cluster(context, "The webhook of this server decides only for the cluster ")
    namespace = context.query.get("namespace")
    filters = {"namespace": namespace} if namespace else {}
    decisions = list_decisions(context, _PAGE_SIZE, **filters)
    yield render_filters(context)
    yield render_listing(context, decisions)
    yield element("section", "", element("h2", "", "Trials"), _render_trials(context))


def list_decisions(context: Context, page_size: int, **filters: str) -> TitledTable:
    """List the newest admission decisions that match the filters."""
    search = context.query.get("search", "").strip()
    rows = [
        [
            time_cell(row["at"]),
            Cell(f"{row['namespace']}/{row['pod']}", namespace=row["namespace"]),
            workload_cell(context, row["function"]),
            Cell(row["mode"]),
            Cell(_describe_outcome(row), link=("decision", {"name": row["decision"]})),
            node_cell(row.get("node")),
        ]
        for row in context.backend.decisions.find(
            {"cluster": context.cluster, **filters}, _MAX_DECISIONS, context.selection.time_range, search
        )[:_MAX_DECISIONS]
    ]
    headers = ("Time", "Pod", "Workload", "Mode", "Outcome", "Ran on")
    empty = f"No decision of the webhook {'matches the search' if search else 'was found'} in this range."
    if context.backend.settings.replica.writer:
        empty += " This server is a replica, and forgets older decisions. Open this page on the writer to see them."
    return TitledTable("Latest decisions", headers, rows, empty, page_size)


def render_decision(context: Context) -> Content:
    """Show one decision with its reasons."""
    row = context.backend.decisions.get(context.require("name"))
    yield element("h1", "", f"Decision for {row['namespace']}/{row['pod']}")
    figures = {"Time": time_cell(row["at"]).text, "Mode": row["mode"], "Outcome": _describe_outcome(row)}
    figures["Ran on"] = row.get("node") or "not known"
    if row.get("harm") is not None:
        figures["Expected added time there"] = format_share(row["harm"])
        figures["On an average node"] = format_share(row["baseline_harm"])
    yield tiles(figures)
    if row["function"]:
        yield element("p", "", "Workload: ", context.link_workload(row["function"]))
    document = msgspec.json.decode(msgspec.json.encode(row["document"]))  # A stored document is raw JSON.
    nodes = [RankedNode(node["name"], node["score"], node.get("reasons", ())) for node in document.get("nodes", ())]
    yield element("p", "", context.shorten_text(f"{document.get('summary', '')} {describe_outcome(row)}".lstrip()))
    yield panel("Reasons", *_render_nodes(context, nodes), *_render_reasons(context, document))


def render_recommendations(context: Context, body: bytes) -> Content:
    """Answer the form as ``colocate recommend`` answers for a file. The selected namespace is its ``--namespace``."""
    namespace = context.query.get("namespace") or None
    release = _read_release(body, namespace)
    warnings: list[str] = []
    results = []
    if release.workloads:
        settings = context.backend.settings
        cluster = load_cluster(settings, context.backend.get_snapshot(), context.cluster)
        mode = cast(Mode, context.query.get("mode") or "prefer")
        checked = recommend_release(
            release, cluster, settings, namespace=namespace, mode=mode, at=context.now, warn=warnings.append
        )
        results = [recommendation for _, recommendation in checked]
    outlooks = [each.outlook for each in results if each.outlook]
    outline = outline_release(outlooks, release.unchecked)
    verdict = find_verdict(outlooks, release.unchecked)
    yield element("h3", f"verdict is-{verdict}", outline.headline)
    yield from (element("p", "warning", capitalize(warning)) for warning in warnings)
    for section in outline.sections:
        title = element("h4", "", section.title) if section.title else None
        yield element("div", "plan", title, *map(render_block, section.blocks))
    shorten = build_shortener([*context.names, *(outlook.workload for outlook in outlooks)])
    for outlook, result in zip(outlooks, results, strict=True):
        details = element("div", "", *_render_nodes(context, result.nodes))
        details.append(element("p", "", shorten(result.summary)))
        details.extend(list(_render_reasons(context, to_jsonable(result))))
        yield collapse(f"Nodes and reasons for {shorten(outlook.workload)}", details)


def _read_release(body: bytes, namespace: str | None) -> ReleaseInput:
    name = Path("Manifest")
    if len(body) > MAX_YAML_BYTES:
        raise BadInput(f"{name}: longer than {MAX_YAML_BYTES:,} bytes; use colocate recommend")
    text = decode_text(str(name), body)
    documents = parse_documents(name, text, lenient=True)
    if not documents:
        raise BadInput(f"{name}: empty")
    release = parse_release(((name, document) for document in documents), namespace, {name: text})
    if len(release.workloads) > MAX_WORKLOADS:
        raise BadInput(f"{name}: more than {MAX_WORKLOADS} pods and workloads; use colocate recommend")
    return release


def _describe_outcome(decision: Row) -> str:
    outcome = str(decision["outcome"]).replace("_", " ")
    return outcome if decision["satisfiable"] else f"{outcome}; no node fits"


def _render_reasons(context: Context, document: Row) -> Content:
    """Render a recommendation in JSON form. That of a decision may be empty, if its namespace exceeded its quota."""
    sentences = [context.shorten_text(reason["sentence"]) for reason in document.get("reasons", ())]
    nodes = [node for node in document.get("nodes", ())[:_MAX_NODES] if node.get("reasons")]
    sentences += [context.shorten_text(f"{node['name']}: {'; '.join(node['reasons'])}") for node in nodes]
    yield bullets(sentences) if sentences else note("No reasons were recorded.")
    if skipped := document.get("skipped_rules"):
        yield element("p", "warning", f"Rules that were late or failed: {', '.join(skipped)}.")
    for key, title in (("affinity", "Affinity"), ("patch", "JSON patch, as YAML")):
        if document.get(key):
            lines = dump_yaml(document[key]).splitlines()
            yield collapse(title, element("div", "plan", render_block(Patch(lines))))


def _render_nodes(context: Context, nodes: Sequence[RankedNode]) -> Content:
    if not nodes:
        return
    shown = nodes[:_MAX_NODES]
    columns = tabulate_nodes(shown) | {"Main reason": [next(iter(node.reasons), "-") for node in shown]}
    links = [context.link(node.name, "node", name=node.name) for node in shown]
    texts = [map(context.shorten_text, column) for column in columns.values()]
    rows = [list(row) for row in zip(links, *texts, strict=True)]
    yield build_table("Nodes, best first", ("Node, best first", *columns), rows, len(nodes))
    yield note(
        "The scheduler treats unrequested capacity as free, even if pods use it. A slowdown in this table assumes"
        " that the node's pods are busy. Use it to compare the nodes, and not to predict the pod's latency."
    )


def _render_form(context: Context) -> Element:
    manifest = element("textarea", id="manifest", rows=10, spellcheck="false", required="")
    manifest.text = dump_yaml(_build_example(context), default_flow_style=None)
    namespace = context.query.get("namespace", "")
    scope = f" All objects are placed in the namespace {namespace}." if namespace else ""
    text = f"A Pod or workloads, as YAML or JSON. Nothing is created or recorded.{scope}"
    label = element("label", "", text, manifest)
    mode = render_select("mode", {mode: mode for mode in MODES}, "prefer")
    controls = element("p", "controls", mode, element("button", "button", "Recommend"))
    return element(
        "form", "", label, controls, id="recommend", data_cluster=context.cluster, data_namespace=namespace
    )


def _build_example(context: Context) -> Row:
    """Return a manifest of the first victim for whose kind one can be written."""
    functions = set(context.table("functions")["function"].to_pylist()) - context.subjects.workloads
    for pair in context.open_pairs:
        victim = WorkloadName.parse(pair.victim)
        if pair.victim in functions:
            return _build_function_pod(victim)
        if victim.kind in _EXAMPLE_KINDS:
            return _build_workload(victim)
    return _build_workload(WorkloadName("default", "deployment", "example"))


def _build_workload(workload: WorkloadName) -> Row:
    api_version, kind = _EXAMPLE_KINDS[workload.kind]
    labels = {"app": workload.name}
    selector = {} if kind == "Job" else {"selector": {"matchLabels": dict(labels)}}
    return {
        "apiVersion": api_version,
        "kind": kind,
        "metadata": {"name": workload.name, "namespace": workload.namespace},
        "spec": {**selector, "template": {"metadata": {"labels": labels}, "spec": _EXAMPLE_POD_SPEC}},
    }


def _build_function_pod(function: WorkloadName) -> Row:
    labels = {"openwhisk/namespace": function.namespace, "openwhisk/action": function.name}
    metadata = {"name": "example", "namespace": "openwhisk", "labels": labels}
    return {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": _EXAMPLE_POD_SPEC}


def _render_trials(context: Context) -> Element:
    try:
        statuses = context.backend.get_trials()
    except ColocationError as error:
        return note(f"The trials cannot be read: {error}")
    return render_trials([status for status in statuses if status.trial.cluster == context.cluster], context.now, 3)
