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
        manifest: Description of the machine, the functions and the sessions.
        nodes: Kubernetes Node objects.
        pods: Kubernetes Pod objects.
        activations: OpenWhisk activation records.
        prometheus_responses: Response body for each range query.
        measured: Directly measured slowdown of each ordered pair.
        end: Time at which the recording ends.
    """

    manifest: Mapping[str, Any]
    nodes: list[dict[str, Any]]
    pods: list[dict[str, Any]]
    activations: list[dict[str, Any]]
    prometheus_responses: Mapping[RangeQuery, str]
    measured: list[dict[str, Any]]
    end: datetime

    @property
    def namespaces(self) -> list[str]:
        """The OpenWhisk namespaces of the recorded functions."""
        return sorted({WorkloadName.parse(name).namespace for name in self.manifest["functions"]})

    def nodes_running(self, function: str) -> set[str]:
        """Return the nodes on which a pod of the function runs when the recording ends."""
        running = (pod for pod in self.pods if pod["status"]["phase"] == "Running")
        return {pod["spec"]["nodeName"] for pod in running if _function_name(pod) == function}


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
    return Recording(
        manifest={
            **manifest,
            "functions": {swaps.get(name, name): workload for name, workload in manifest["functions"].items()},
        },
        nodes=objects["nodes"],
        pods=[_swap_in_pod(pod, swaps, renamed) for pod in objects["pods"]],
        activations=[_swap_in_activation(json.loads(record), swaps) for record in records],
        prometheus_responses={
            (entry["query"], entry["start"], entry["end"], entry["step"]): _swap_in_response(entry["body"], renamed)
            for entry in responses
        },
        measured=[
            {**row, **{role: swaps.get(row[role], row[role]) for role in ("victim", "aggressor")}} for row in measured
        ],
        end=datetime.fromisoformat(manifest["shown"][1]),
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


def _function_name(pod: Mapping[str, Any]) -> str:
    labels = pod["metadata"]["labels"]
    return f"{labels['openwhisk/namespace']}/{labels['openwhisk/action']}"


def _swapped_pod_name(pod: Mapping[str, Any], swaps: Mapping[str, str]) -> str:
    name = str(pod["metadata"]["name"])
    function = _function_name(pod)
    if function not in swaps:
        return name
    return name.removesuffix(function.replace("/", "-")) + swaps[function].replace("/", "-")


def _swap_in_pod(pod: dict[str, Any], swaps: Mapping[str, str], renamed: Mapping[str, str]) -> dict[str, Any]:
    function = _function_name(pod)
    if function not in swaps:
        return pod
    namespace, _, action = WorkloadName.parse(swaps[function])
    name = renamed[pod["metadata"]["name"]]
    labels = {"name": name, "openwhisk/namespace": namespace, "openwhisk/action": action}
    metadata = {**pod["metadata"], "name": name, "labels": {**pod["metadata"]["labels"], **labels}}
    return {**pod, "metadata": metadata}


def _swap_in_activation(record: dict[str, Any], swaps: Mapping[str, str]) -> dict[str, Any]:
    function = f"{record['namespace']}/{record['name']}"
    if function not in swaps:
        return record
    namespace, _, action = WorkloadName.parse(swaps[function])
    annotations = [
        {**annotation, "value": swaps[function]} if annotation["key"] == "path" else annotation
        for annotation in record["annotations"]
    ]
    return {**record, "namespace": namespace, "subject": namespace, "name": action, "annotations": annotations}


def _swap_in_response(body: str, renamed: Mapping[str, str]) -> str:
    return re.sub(r'"(wskrecorded-[a-z0-9-]+)"', lambda match: f'"{renamed.get(match[1], match[1])}"', body)
