"""Kubernetes wire objects to records: tolerant where the wire is, one line naming the field where it is not.

Unknown fields are ignored; ``null`` stands for an absent list or map. What cannot be read raises
`pipeline.errors.BadInput` for that object alone. No I/O.
"""

from pipeline.objects.nodes import node_from_mapping, parse_node
from pipeline.objects.pods import EPOCH, parse_pod, pod_from_mapping
from pipeline.objects.workflows import parse_workflow, parse_workflow_yaml, workflow_from_mapping

__all__ = [
    "EPOCH",
    "node_from_mapping",
    "parse_node",
    "parse_pod",
    "parse_workflow",
    "parse_workflow_yaml",
    "pod_from_mapping",
    "workflow_from_mapping",
]
