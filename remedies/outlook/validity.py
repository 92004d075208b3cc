"""Find what would make the API server reject a workload's manifest: its ``apiVersion`` or its selector."""

from collections.abc import Iterator, Mapping
from typing import Final

import pyarrow.compute as pc

from featurestore.snapshot import iter_rows
from remedies.model.patches import read_mapping
from remedies.outlook.cluster import read_table
from remedies.outlook.replicas import list_replaced
from remedies.outlook.turn import Turn
from rules.view.workloads import LabelSelector

#: The only version in which Kubernetes serves each kind.
_API_VERSIONS: Final[Mapping[str, str]] = {
    **dict.fromkeys(("Pod", "ReplicationController"), "v1"),
    **dict.fromkeys(("Deployment", "StatefulSet", "DaemonSet", "ReplicaSet"), "apps/v1"),
    **dict.fromkeys(("Job", "CronJob"), "batch/v1"),
}


def find_rejection(turn: Turn) -> str:
    """Return a clause on why the API server would reject the workload, or ""."""
    version = str(turn.member.target["apiVersion"])
    kind = turn.member.target["kind"]
    group = version.rpartition("/")[0]
    if "." in group:  # A custom resource has its own rules.
        return ""
    if version not in ("v1", _API_VERSIONS.get(kind, version)):  # A missing version is read as v1.
        return f"the apiVersion of a {kind} must be {_API_VERSIONS[kind]}"
    spec = read_mapping(turn.member.owner_spec, "jobTemplate", "spec") or turn.member.owner_spec
    if spec.get("selector") is None or group not in ("apps", "batch"):
        return ""
    selector = LabelSelector.parse(spec["selector"])
    if group == "batch" and spec.get("manualSelector") is not True:
        return "a Job's selector needs manualSelector: true; remove the selector" if selector else ""
    if selector is None:
        return "spec.selector is empty or invalid; list the template's labels in its matchLabels"
    if not selector.matches(read_mapping(spec, "template", "metadata", "labels")):
        return "spec.selector does not match the labels of the template"
    if group == "apps" and _read_running_selector(turn) not in (None, selector):
        return "spec.selector differs from that of the running workload, and cannot be changed"
    return ""


def list_omissions(turn: Turn) -> Iterator[str]:
    """Yield a sentence for each required field that is missing. The manifest may be a patch, or not built yet."""
    version = _API_VERSIONS.get(turn.member.target["kind"], "v1")
    if turn.member.target["apiVersion"] == "v1" != version:
        yield f"The manifest lacks apiVersion: {version}, without which the API server rejects it."
    elif turn.member.target["apiVersion"] == "apps/v1" and turn.member.owner_spec.get("selector") is None:
        yield "The manifest has no spec.selector, without which the API server rejects it."


def _read_running_selector(turn: Turn) -> LabelSelector | None:
    if not list_replaced(turn.declared, turn.before):
        return None
    rows = read_table(turn.before, "selectors").filter(pc.field("workload") == turn.declared.workload)
    return next((LabelSelector.parse(row["selector"]) for row in iter_rows(rows)), None)
