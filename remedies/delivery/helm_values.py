"""Express the change of a workload as values for its Helm release.

A change consists of *settings*, for each of which a chart usually has one key. Without the chart, the keys are those
of ``helm create``, and the values are unchecked.
"""

from collections.abc import Iterator, Sequence
from typing import Any, Final, NamedTuple, Protocol

from pipeline.workload_names import WorkloadName
from remedies.model.patches import read_mapping
from remedies.model.pod_cpu import list_containers
from rules.framework.advice import Json

CPU_TARGET: Final = "targetCPUUtilizationPercentage"
ANNOTATIONS: Final = "podAnnotations"


class Setting(NamedTuple):
    """One field of a pod template or of an autoscaler.

    Attributes:
        target: The object as ``namespace/kind/name``.
        key: `CPU_TARGET`, `ANNOTATIONS`, or the name of a field in the pod's spec or in the `container`.
        patch: The part of the field that changes.
        previous: The whole field before the change. It omits annotations, which can hold secrets.
        container: The name of the container that it applies to, or "".
    """

    target: str
    key: str
    patch: Any
    previous: Any
    container: str = ""


class ValuesFinder(Protocol):
    """A chart that can be rendered."""

    def find_values(self, release: str, settings: Sequence[Setting], earlier: Json) -> Json:
        """Return values that change only the settings if they follow the `earlier` ones, or raise `Blocked`."""


def list_settings(workload: str, patch: Json, template: Json) -> Iterator[Setting]:
    """Split a patch for a pod template into its settings."""
    spec = template["spec"]
    containers = {container["name"]: container for container in list_containers(spec)}
    for container in list_containers(patch["spec"]):
        name = container["name"]
        yield Setting(workload, "resources", container["resources"], containers[name].get("resources"), name)
    for key in ("resources", "affinity", "tolerations", "nodeSelector"):
        if key in patch["spec"]:
            yield Setting(workload, key, patch["spec"][key], spec.get(key))
    if annotations := read_mapping(patch, "metadata", "annotations"):
        yield Setting(workload, ANNOTATIONS, annotations, None)


def guess_values(settings: Sequence[Setting], template: Json, workload: str) -> Json:
    """Return the conventional values. They hold whole fields, because a value may replace a preset of the chart."""
    main_container = template["spec"]["containers"][0]["name"]
    values: Json = {}
    for setting in settings:
        path = [setting.key]
        if setting.key == CPU_TARGET:
            path.insert(0, "autoscaling")
        elif setting.container not in ("", main_container):
            path.insert(0, setting.container)
        elif setting.key == "resources" and not setting.container:
            path = ["podResources"]
        whole = merge_values(setting.previous, setting.patch)  # The patch has a null for each key to remove.
        values = merge_values(values, nest_value(path, whole))
    component = read_mapping(template, "metadata", "labels").get("app.kubernetes.io/component")
    if component and WorkloadName.parse(workload).name.endswith(f"-{component}"):
        return {component: values}
    return values


def nest_value(path: Sequence[str], value: object) -> Json:
    """Return the values that set only the key at a path."""
    key, *rest = path
    return {key: nest_value(rest, value) if rest else value}


def merge_values(base: Any, overrides: Any) -> Any:
    """Combine two values as Helm combines values files: it merges mappings, and replaces everything else."""
    if not isinstance(base, dict) or not isinstance(overrides, dict):
        return overrides
    return base | {key: merge_values(base.get(key), value) for key, value in overrides.items()}
