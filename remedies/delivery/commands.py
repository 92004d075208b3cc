"""Write a patch as a command with its undo or, if something manages the object, as an instruction for its manager."""

import json
import re
import shlex
from collections.abc import Sequence
from typing import Final

from msgspec.structs import replace

from featurestore.records.actions import Action, Change
from pipeline.workload_names import WorkloadName
from remedies.delivery.helm_values import Setting
from remedies.delivery.managers import Manager, find_manager
from remedies.model.cluster import Cluster
from remedies.model.patches import apply_patch, invert_patch, list_container_operations, read_mapping
from remedies.model.pod_cpu import list_containers
from rules.framework.advice import Json

#: The API version and the kind of the objects that can be patched, by the kind in a target's name.
_TYPES: Final = {
    "deployment": ("apps/v1", "Deployment"),
    "statefulset": ("apps/v1", "StatefulSet"),
    "daemonset": ("apps/v1", "DaemonSet"),
    "cronjob": ("batch/v1", "CronJob"),
    "job": ("batch/v1", "Job"),
    "horizontalpodautoscaler": ("autoscaling/v2", "HorizontalPodAutoscaler"),
    "verticalpodautoscaler": ("autoscaling.k8s.io/v1", "VerticalPodAutoscaler"),
    "rollout": ("argoproj.io/v1alpha1", "Rollout"),
}
#: The names of the custom resources for kubectl. They take no strategic merge patch.
_CUSTOM_RESOURCES: Final = {"rollout": "rollout.argoproj.io", "verticalpodautoscaler": "verticalpodautoscaler"}
#: Inside a cluster, the reader's name for it is unknown. With this, the shell refuses to run until they give it.
_UNKNOWN_CONTEXT: Final = '"${CONTEXT:?set it to the context of this cluster}"'
_SHELL_WORD: Final = r"""(?:'[^']*'|"[^"]*"|[^\s'"])+"""
_LOCAL_KUBECTL: Final = re.compile(
    rf"^(?:KUBECONFIG={_SHELL_WORD} kubectl|kubectl --kubeconfig {_SHELL_WORD}) --context {_SHELL_WORD}"
)
_SPEC_PATH: Final = ("spec", "template", "spec")


def kubectl(cluster: Cluster, *arguments: str) -> str:
    """Return a command for a POSIX shell that addresses the cluster that was read, whatever the current context."""
    context, files = cluster.state.context
    words = ["kubectl"]
    if len(files) > 1:  # The option takes only one file.
        words.insert(0, "KUBECONFIG=" + shlex.quote(":".join(files)))
    elif files:
        words += ["--kubeconfig", shlex.quote(files[0])]
    if context:
        words += ["--context", shlex.quote(context)]
    else:
        words += ["--context", _UNKNOWN_CONTEXT]
    words.append(shlex.join(arguments))
    return " ".join(words)


def remove_kubeconfig(action: Action) -> Action:
    """Rewrite the commands for another machine. It lacks the file, and its contexts may mean other clusters."""

    def rewrite(change: Change) -> Change:
        prefix = f"kubectl --context {_UNKNOWN_CONTEXT}"
        command = _LOCAL_KUBECTL.sub(prefix, change.command)
        undo = _LOCAL_KUBECTL.sub(prefix, change.undo)
        return replace(change, command=command, undo=undo)

    try_first = rewrite(action.try_first) if action.try_first else None
    return replace(action, changes=list(map(rewrite, action.changes)), try_first=try_first)


def patch_command(cluster: Cluster, target: str, patch: Json | list[Json], *options: str) -> str:
    """Return the command that applies a merge patch or a JSON patch to ``namespace/kind/name``."""
    namespace, kind, name = WorkloadName.parse(target)
    resource = _CUSTOM_RESOURCES.get(kind, kind)
    if isinstance(patch, list):
        options += ("--type=json",)
    elif kind in _CUSTOM_RESOURCES:
        options += ("--type=merge",)
    return kubectl(cluster, "-n", namespace, "patch", f"{resource}/{name}", *options, "-p", format_json(patch))


def scan_chart_command(cluster: Cluster, release: str) -> str:
    """Return the scan that proves the values for a release, or else finds another remedy."""
    context, _ = cluster.state.context
    context = shlex.quote(context) if context else _UNKNOWN_CONTEXT
    return f"colocate scan --context {context} {_format_chart_options(release)} --patches patches"


def prove_values_command(release: str, settings: Sequence[Setting]) -> str:
    """Return the command that proves the values for these settings without any access to the cluster."""
    return f"colocate helm-values {_format_chart_options(release)} {shlex.quote(format_json(settings))}"


def _format_chart_options(release: str) -> str:
    """The reader supplies the paths."""
    chart = f'--chart {release}="${{CHART:?set it to the path of the chart}}"'
    return chart + ' --values "${VALUES:?set it to the values file of the release}"'


def format_json(value: object) -> str:
    """Return compact JSON."""
    return json.dumps(value, separators=(",", ":"))


def describe_patch(cluster: Cluster, target: str, manifest: Json, patch: Json, summary: str) -> Change:
    """Describe how to make a lasting change to an object.

    Args:
        cluster: The cluster that the commands address.
        target: The object as ``namespace/kind/name``.
        manifest: Its current version, which is empty if it is unknown.
        patch: A strategic merge patch for its ``spec``.
        summary: What changes, with the values, so that it can be done by hand.
    """
    namespace, kind, name = WorkloadName.parse(target)
    manager = find_manager(manifest)
    if manager and not manager.takes_patch:
        return describe_setting(target, summary, manager)
    if kind not in _TYPES or not manifest or (kind == "job" and not _job_takes(name, manifest, patch)):
        pods = f"the bare pods in {namespace}" if kind == "pod" else f"the pods of the {kind} {name}"
        creator = Manager(f"whatever creates {pods}")
        return describe_setting(target, summary, manager or creator)

    forward, backward = _build_patches(kind, manifest, patch)
    document = forward
    if isinstance(forward, dict):
        api_version, api_kind = _TYPES[kind]
        metadata = {"name": name, "namespace": namespace}
        document = {"apiVersion": api_version, "kind": api_kind, "metadata": metadata, **forward}
    if manager:
        return describe_setting(target, summary, manager, document)
    command = _shortest_command(cluster, target, forward)
    undo = _shortest_command(cluster, target, backward)
    return Change(target, summary, command, document, undo)


def describe_setting(target: str, summary: str, manager: Manager, patch: Json | list[Json] | None = None) -> Change:
    """Describe a change that is made in a manager."""
    instruction = f"{summary}; set it in {manager.name}"
    return Change(target, instruction, patch=patch, undo=f"Revert it in {manager.name}.", manager=manager.name)


def without_command(change: Change) -> Change:
    """Return a change that must not be pasted. Its patch is kept."""
    undo = "Revert the patch." if change.patch else change.undo
    return replace(change, command="", undo=undo)


def _job_takes(name: str, manifest: Json, patch: Json) -> bool:
    """The template of a Job cannot change, and a patch for one run of a series would miss the next."""
    return manifest["metadata"]["name"] == name and "template" not in patch["spec"]


def _build_patches(kind: str, manifest: Json, patch: Json) -> tuple[Json | list[Json], Json | list[Json]]:
    """Return a patch that the kind accepts, and its inverse."""
    spec_patch = read_mapping(patch, *_SPEC_PATH)
    if kind not in _CUSTOM_RESOURCES or not list_containers(spec_patch):
        return patch, invert_patch(manifest, patch)
    old_spec = read_mapping(manifest, *_SPEC_PATH)
    new_spec = apply_patch(old_spec, spec_patch)
    forward = list(list_container_operations(new_spec, spec_patch))
    backward = list(list_container_operations(old_spec, spec_patch))
    return forward, backward


def _shortest_command(cluster: Cluster, target: str, patch: Json | list[Json]) -> str:
    """Prefer ``kubectl set resources``, which is easier to read, if the patch sets one resource of one container."""
    general = patch_command(cluster, target, patch)
    if isinstance(patch, list) or read_mapping(patch, "spec", "template", "metadata"):
        return general
    spec = read_mapping(patch, *_SPEC_PATH)
    if list(spec) != ["containers"] or len(spec["containers"]) > 1:
        return general
    [container] = spec["containers"]
    if "resources" not in container:
        return general
    options = ["-c", container["name"]]
    for field, quantities in container["resources"].items():
        [(resource, quantity)] = quantities.items()
        if quantity in (None, "0"):
            return general
        options.append(f"--{field}={resource}={quantity}")
    namespace, kind, name = WorkloadName.parse(target)
    return kubectl(cluster, "-n", namespace, "set", "resources", f"{kind}/{name}", *options)
