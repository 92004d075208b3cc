"""Load the recording that ships with the demo."""

import gzip
import json
import re
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from typing import Any

from pipeline.errors import BadInput
from pipeline.workload_names import WorkloadName

DIRECTORY = Path(__file__).parent / "recording"

#: The file of recorded Prometheus responses.
RESPONSES_FILE = "prometheus_answers.json.gz"

#: A Prometheus range query: expression, start and end in epoch seconds, and step in seconds.
RangeQuery = tuple[str, float, float, float]


@dataclass(frozen=True, slots=True)
class Recording:
    """The recorded data of Kubernetes, Prometheus and OpenWhisk, and the directly measured slowdowns.

    Attributes:
        manifest: How and when the recording was made, and what each function does.
        nodes: Kubernetes Node objects.
        pods: Kubernetes Pod objects.
        activations: OpenWhisk activation records.
        prometheus_responses: Response body for each range query.
        measured: Directly measured slowdown of the pairs for which it is reliable.
        end: Time at which the recording ends.
        invoker_log: The invoker's lines about activations, or "".
        new_pods: One pod of each function, as the invoker submitted it to the API server.
    """

    manifest: Mapping[str, Any]
    nodes: list[dict[str, Any]]
    pods: list[dict[str, Any]]
    activations: list[dict[str, Any]]
    prometheus_responses: Mapping[RangeQuery, str]
    measured: list[dict[str, Any]]
    end: datetime
    invoker_log: str
    new_pods: Mapping[str, dict[str, Any]]

    @property
    def start(self) -> datetime:
        """The time at which the recording begins."""
        return datetime.fromisoformat(self.manifest["shown"][0])

    @property
    def namespaces(self) -> list[str]:
        """The OpenWhisk namespaces of the recorded functions."""
        return sorted({WorkloadName.parse(name).namespace for name in self.manifest["functions"]})


def load_recording(
    swap: tuple[str, str] | None = None, directory: Path = DIRECTORY, *, with_responses: bool = True
) -> Recording:
    """Load a recording.

    Args:
        swap: Two functions whose names are swapped everywhere.
        directory: Directory of the recording.
        with_responses: Whether to load the Prometheus responses, which a new recording does not have yet.

    Raises:
        BadInput: If a file is missing, or `swap` names an unknown function.
    """
    manifest = json.loads(_read(directory / "manifest.json"))
    swaps = _swap_mapping(swap, list(manifest["functions"]))
    objects = json.loads(_read(directory / "objects.json.gz"))
    renamed = {pod["metadata"]["name"]: _swapped_pod_name(pod, swaps) for pod in objects["pods"]}
    responses = json.loads(_read(directory / RESPONSES_FILE)) if with_responses else []
    records = _read(directory / "activations.ndjson.gz").splitlines()
    measured = json.loads(_read(directory / "measured.json"))
    log = directory / "invoker.log.gz"
    return Recording(
        manifest={
            **manifest,
            "functions": {swaps.get(name, name): workload for name, workload in manifest["functions"].items()},
        },
        nodes=objects["nodes"],
        pods=[_swap_in_pod(pod, swaps, renamed) for pod in objects["pods"]],
        activations=[_swap_in_activation(json.loads(record), swaps) for record in records],
        prometheus_responses={
            (entry["query"], entry["start"], entry["end"], entry["step"]): _swap_pod_names(entry["body"], renamed)
            for entry in responses
        },
        measured=[
            {**row, **{role: swaps.get(row[role], row[role]) for role in ("victim", "aggressor")}} for row in measured
        ],
        end=datetime.fromisoformat(manifest["shown"][1]),
        invoker_log=_swap_pod_names(_read(log), renamed) if log.exists() else "",
        new_pods={
            swaps.get(name, name): _swap_in_pod(pod, swaps, renamed)
            for name, pod in objects.get("new_pods", {}).items()
        },
    )


def _read(path: Path) -> str:
    try:
        content = path.read_bytes()
    except OSError as error:
        raise BadInput(f"{path}: {error.strerror}") from None
    return (gzip.decompress(content) if path.suffix == ".gz" else content).decode()


def _swap_mapping(swap: tuple[str, str] | None, functions: list[str]) -> dict[str, str]:
    if swap is None:
        return {}
    for name in swap:
        if name not in functions:
            raise BadInput(f"--swap: {name!r} is not one of {', '.join(sorted(functions))}")
    return {swap[0]: swap[1], swap[1]: swap[0]}


def _swapped_pod_name(pod: Mapping[str, Any], swaps: Mapping[str, str]) -> str:
    name = str(pod["metadata"]["name"])
    for pair in swaps.items():
        old, new = (WorkloadName.parse(function).without_kind.replace("/", "-") for function in pair)
        if name.endswith(old):
            return name.removesuffix(old) + new
    return name


def _swap_in_pod(pod: dict[str, Any], swaps: Mapping[str, str], renamed: Mapping[str, str]) -> dict[str, Any]:
    name = renamed[pod["metadata"]["name"]]
    labels = {key: renamed.get(value, value) for key, value in pod["metadata"].get("labels", {}).items()}
    function = f"{labels.get('openwhisk/namespace')}/{labels.get('openwhisk/action')}"
    if function in swaps:
        namespace, _, action = WorkloadName.parse(swaps[function])
        labels |= {"openwhisk/namespace": namespace, "openwhisk/action": action}
    return {**pod, "metadata": {**pod["metadata"], "name": name, "labels": labels}}


def _swap_in_activation(record: dict[str, Any], swaps: Mapping[str, str]) -> dict[str, Any]:
    function = next(entry["value"] for entry in record["annotations"] if entry["key"] == "path")
    if function not in swaps:
        return record
    namespace, _, action = WorkloadName.parse(swaps[function])
    annotations = [
        {**annotation, "value": swaps[function]} if annotation["key"] == "path" else annotation
        for annotation in record["annotations"]
    ]
    return {**record, "namespace": namespace, "subject": namespace, "name": action, "annotations": annotations}


def _swap_pod_names(body: str, renamed: Mapping[str, str]) -> str:
    return re.sub(r"wsk[a-z0-9-]+", lambda match: renamed.get(match[0], match[0]), body)
