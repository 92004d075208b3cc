"""What users have declared: hardware intents, stream jobs with their hosts and regions, and disks."""

import json
from collections.abc import Iterable
from dataclasses import replace
from typing import Final

import pyarrow.compute as pc

from colocation_advisor.report.host_rules import describe_pod_rules
from colocation_advisor.report.render.markup import element
from colocation_advisor.server.ui.context import Content, Context
from colocation_advisor.server.ui.listing import (
    MISSING,
    Cell,
    TitledTable,
    count_cell,
    node_cell,
    render_listings,
    split_numbers,
    time_cell,
)
from colocation_advisor.server.ui.parts import link_served_cluster, note
from colocation_advisor.server.webhook.decision_log import STORE_TIMEOUT
from featurestore.snapshot import iter_rows
from featurestore.store.engine.control_store import ControlStore
from jobs.disks.inputs import inventory_from_snapshot
from jobs.hpa.stored_intents import load_intents
from jobs.runtime.status_files import with_latest_regions
from jobs.streams.hosts.job_service import load_host_rules
from pipeline.disk_records import Drive
from pipeline.formats import join_names
from rules.disks.sizes import format_size
from rules.hosts.label_keys import JOB_LABEL, PE_LABEL
from rules.hpa.cluster_placement import place_applications
from rules.hpa.fleet_capacity import fleet_from_snapshot
from rules.hpa.model import DEFAULT_NAMESPACE

_MAX_NAMES: Final = 8


def render_requirements(context: Context) -> Content:
    """List the requirements that apply whatever the model has learned."""
    control = ControlStore(context.backend.settings.store.control, STORE_TIMEOUT)
    yield element("h1", "", "Requirements")
    yield note("This page lists the hardware, nodes and disks that applications have asked for.")
    yield from link_served_cluster(context, "Host constraints that are posted to this server belong to the cluster ")
    yield from render_listings(
        context,
        _list_intents(context, control),
        _list_stream_jobs(context, control),
        _list_regions(context),
        _list_drives(context),
    )


def _join(names: Iterable[object]) -> Cell:
    return Cell(join_names(list(map(str, names)), _MAX_NAMES) or "-")


def _list_intents(context: Context, control: ControlStore) -> TitledTable:
    intents = load_intents(control)
    fleet = fleet_from_snapshot(context.snapshot, [])
    rows = []
    for path in dict.fromkeys(path for path, _ in intents.apps):
        group = intents.select(app for app in intents.apps if app[0] == path)
        placement = place_applications(group, fleet)
        fits = {app: _join(scores) for app, scores in placement.scores().items()}
        fits |= {failure.app: Cell(failure.message, tone="bad") for failure in placement.unsatisfied}
        for consumer in group.consumers:
            namespace = consumer.namespace or DEFAULT_NAMESPACE
            rows.append(
                [
                    Cell(consumer.app),
                    Cell(f"{consumer.kind} {namespace}/{consumer.object}", namespace=namespace),
                    count_cell(consumer.replicas),
                    _join(need for need in consumer.requirements if need.mandatory),
                    _join(need for need in consumer.requirements if not need.mandatory),
                    fits.get(consumer.app, MISSING),
                ]
            )
    headers = ("Application", "Workload", "#Replicas", "Requires", "Prefers", "Clusters that fit")
    return TitledTable("Hardware intents", headers, rows, "No hardware intent has been posted to /v2/projects.")


def _list_stream_jobs(context: Context, control: ControlStore) -> TitledTable:
    """List the PEs whose constraints were posted, and those that run, such as the PEs of submitted jobs."""
    constraints = {}
    for (namespace, job), rules in load_host_rules(control, context.cluster).items():
        for pe in rules:
            constraints[namespace, job, pe] = describe_pod_rules(pe, rules)
    nodes = _locate_pes(context)
    rows = []
    for key in sorted(constraints | nodes, key=lambda key: (*key[:2], split_numbers(key[2]))):
        namespace, job, pe = key
        rule = constraints.get(key, "in the pod's own affinity")
        rows.append(
            [Cell(f"{namespace}/{job}", namespace=namespace), Cell(pe), Cell(rule), node_cell(nodes.get(key))]
        )
    empty = "No stream job is running, and none has been posted to /v1/host-constraints."
    return TitledTable("Stream jobs", ("Job", "Processing element", "Host constraints", "Runs on"), rows, empty)


def _locate_pes(context: Context) -> dict[tuple[str, str, str], str]:
    pods = context.table("placements")
    nodes = {}
    for pod in iter_rows(pods.filter(pc.match_substring(pods["labels"], PE_LABEL))):
        labels = json.loads(pod["labels"])
        if JOB_LABEL in labels and PE_LABEL in labels:
            job = labels[JOB_LABEL]
            nodes[pod["namespace"], job, labels[PE_LABEL].removeprefix(f"{job}-")] = pod["node"]
    return nodes


def _list_regions(context: Context) -> TitledTable:
    snapshot = with_latest_regions(context.snapshot, context.backend.directory)
    latest = replace(context, selection=replace(context.selection, snapshot=snapshot))
    rows = [
        [
            Cell(f"{region['namespace']}/{region['stream_job']}", namespace=region["namespace"]),
            count_cell(region["region"]),
            Cell(region["state"].lower().replace("_", " ")),
            Cell("healthy", tone="good") if region["healthy"] else Cell("unhealthy", tone="bad"),
            count_cell(region["last_completed_seq_id"]),
            time_cell(region["last_consistent_at"]),
            count_cell(region["average_drain_ms"]),
            count_cell(region["average_reset_ms"]),
            Cell(f"{region['reset_attempts']} of {region['max_reset_attempts']}", region["reset_attempts"]),
        ]
        for region in latest.rows("regions")
    ]
    headers = (
        "Job",
        "Region",
        "State",
        "Health",
        "#Checkpoint",
        "#Consistent at",
        "#Drain (ms)",
        "#Reset (ms)",
        "#Reset attempts",
    )
    return TitledTable("Consistent regions", headers, rows, "No ConsistentRegion has been collected.")


def _describe_health(drive: Drive) -> Cell:
    if drive.is_offline:
        return Cell("offline", tone="bad")
    return Cell(drive.health.lower(), tone={"GOOD": "good", "BAD": "bad"}.get(drive.health, "fair"))


def _list_drives(context: Context) -> TitledTable:
    inventory = inventory_from_snapshot(context.snapshot, context.cluster)
    rows = []
    for drive in inventory.objects.drives:
        free = sum(capacity.size for capacity in inventory.capacities_by_drive.get(drive.uuid, ()))
        used = max(drive.size - free, 0)
        rows.append(
            [
                Cell(drive.uuid),
                node_cell(inventory.node_names.get(drive.csi_node)),
                Cell(f"{drive.type} {drive.path}"),
                _describe_health(drive),
                Cell(format_size(drive.size), drive.size),
                Cell(format_size(used), used, share=used / drive.size if drive.size else None),
                Cell(format_size(free), free),
                _join("/".join(user.key) for user in inventory.users.get(drive.uuid, ())),
            ]
        )
    headers = ("Drive", "Node", "Device", "Health", "#Size", "#Used", "#Free", "Pods")
    return TitledTable("Disks", headers, rows, "No drive of the csi-baremetal storage driver has been collected.")
