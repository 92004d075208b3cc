"""Parsing of nodes, including the node type, a hash that is equal for nodes with equal hardware."""

import hashlib
import math
from collections.abc import Mapping
from typing import Any

import msgspec

from pipeline.errors import BadInput
from pipeline.objects import api_structs, quantity
from pipeline.records import Labels, Node, Taint

BANDWIDTH_LABEL = "colocation.internal/network-bandwidth"
DISK_LABEL = "disktype"

#: Labels that name the GPU model, in order of preference: device plugins, then cloud providers.
_GPU_MODEL_LABELS = (
    "nvidia.com/gpu.product",
    "amd.com/gpu.product-name",
    "gpu.nvidia.com/model",
    "cloud.google.com/gke-accelerator",
    "k8s.amazonaws.com/accelerator",
)
_INSTANCE_LABELS = ("node.kubernetes.io/instance-type", "beta.kubernetes.io/instance-type")
_ARCHITECTURE_LABELS = ("kubernetes.io/arch", "beta.kubernetes.io/arch")
#: Node Feature Discovery labels that describe the CPU and the disks.
_HARDWARE_LABELS = (
    "feature.node.kubernetes.io/cpu-model.vendor_id",
    "feature.node.kubernetes.io/cpu-model.family",
    "feature.node.kubernetes.io/cpu-model.id",
    "feature.node.kubernetes.io/storage-nonrotationaldisk",
)
_DECODER = msgspec.json.Decoder(api_structs.WireNode)


def parse_node(
    raw: bytes | msgspec.Raw, *, bandwidth_label: str = BANDWIDTH_LABEL, disk_label: str = DISK_LABEL
) -> Node:
    """Parse a node from JSON.

    `bandwidth_label` names the label with the network bandwidth, as a quantity in bits per second, and `disk_label`
    the one with the disk type, such as ``ssd``.

    Raises:
        BadInput: If the node is malformed.
    """
    return _to_record(api_structs.decode(_DECODER, "node", raw), bandwidth_label, disk_label)


def node_from_mapping(
    mapping: Mapping[str, Any], *, bandwidth_label: str = BANDWIDTH_LABEL, disk_label: str = DISK_LABEL
) -> Node:
    """Parse a node from a decoded mapping, such as a YAML document. See `parse_node`."""
    return _to_record(api_structs.convert(api_structs.WireNode, "node", mapping), bandwidth_label, disk_label)


def _to_record(node: api_structs.WireNode, bandwidth_label: str, disk_label: str) -> Node:
    meta = node.metadata or api_structs.Meta()
    spec = node.spec or api_structs.NodeSpec()
    status = node.status or api_structs.NodeStatus()
    if not meta.name:
        raise BadInput("node without a name: metadata.name is missing")
    labels = meta.labels or {}
    try:
        capacity = api_structs.parse_amounts("status.capacity", status.capacity)
        # As in the Kubernetes API, allocatable defaults to capacity.
        has_allocatable = status.allocatable is not None
        allocatable = (
            api_structs.parse_amounts("status.allocatable", status.allocatable) if has_allocatable else capacity
        )
        bandwidth = _bandwidth(labels, bandwidth_label)
    except BadInput as error:
        raise BadInput(f"node {meta.name}: {error}") from None
    conditions = {entry.type: entry.status or "Unknown" for entry in status.conditions or () if entry.type}
    addresses: dict[str, str] = {}
    for entry in status.addresses or ():
        if entry.type and entry.address:
            # A dual-stack node has several addresses of one type. Further ones are keyed like InternalIP/2.
            number = sum(key.partition("/")[0] == entry.type for key in addresses) + 1
            addresses[entry.type if number == 1 else f"{entry.type}/{number}"] = entry.address
    gpu_model = _first_label(labels, _GPU_MODEL_LABELS)
    disk_type = labels.get(disk_label, "")
    info = status.node_info or api_structs.NodeInfo()
    architecture = _first_label(labels, _ARCHITECTURE_LABELS) or info.architecture or ""
    return Node(
        name=meta.name,
        uid=meta.uid or "",
        node_type=_name_hardware(labels, capacity or allocatable, architecture, gpu_model, disk_type),
        labels=labels,
        taints=tuple(Taint(entry.key, entry.effect, entry.value or "") for entry in spec.taints or ()),
        addresses=addresses,
        conditions=conditions,
        capacity=capacity,
        allocatable=allocatable,
        schedulable=not spec.unschedulable,
        ready=conditions.get("Ready") == "True",
        gpu_count=_count_gpus(allocatable),
        created=api_structs.to_utc(meta.creation_timestamp),
        gpu_model=gpu_model,
        disk_type=disk_type,
        network_bytes_per_s=bandwidth,
        kernel=info.kernel or None,
        os_image=info.os_image or None,
    )


def _bandwidth(labels: Labels, label: str) -> float | None:
    value = labels.get(label)
    return None if value is None else quantity.parse_amount(f"metadata.labels[{label}]", value) / 8.0


def _first_label(labels: Labels, names: tuple[str, ...]) -> str:
    return next((labels[name] for name in names if labels.get(name)), "")


def _count_gpus(amounts: Mapping[str, float]) -> int:
    """Count the GPUs of all vendors, such as ``nvidia.com/gpu`` and ``amd.com/gpu``."""
    return int(sum(amount for name, amount in amounts.items() if name.endswith("/gpu")))


def _name_hardware(
    labels: Labels, capacity: Mapping[str, float], architecture: str, gpu_model: str, disk_type: str
) -> str:
    """Name a node's hardware by its instance type or its CPUs, and a hash of all its properties: ``8cpu-3fa9c1``.

    Names, addresses and software versions are excluded. The hash uses capacity instead of allocatable, because system
    reservations are configuration and not hardware.
    """
    facts = {
        "architecture": architecture,
        "cpu": f"{capacity.get('cpu', 0.0):g}",
        "disk": disk_type,
        "gpu": f"{_count_gpus(capacity)} {gpu_model}",
        "instance": _first_label(labels, _INSTANCE_LABELS),
        "memory": f"{_nominal_memory(capacity.get('memory', 0.0)):g}",
        **{name: labels[name] for name in _HARDWARE_LABELS if labels.get(name)},
    }
    digest = hashlib.sha256(msgspec.json.encode(facts, order="sorted")).hexdigest()[:6]
    size = facts["instance"] or f"{facts['cpu']}cpu"
    return f"{size}-{digest}"


def _nominal_memory(memory: float) -> float:
    """Round memory up to the likely installed size: 8, 10, 12, 14, 16, 20 GiB and so on.

    Firmware and the kernel reserve an amount that varies between boots and releases. For example, a machine with 16
    GiB may report 15.4 or 15.7 GiB.
    """
    if memory <= 0:
        return 0.0
    step: float = 2.0 ** (math.floor(math.log2(memory)) - 2)
    return math.ceil(memory / step) * step
