"""Parsers that convert Kubernetes objects to records.

Unknown fields are ignored, and ``null`` counts as an empty list or map. A malformed object raises
`pipeline.errors.BadInput` with a message that names the object and the field.
"""

from pipeline.objects.nodes import node_from_mapping, parse_node
from pipeline.objects.pods import EPOCH, parse_pod, pod_from_mapping
from pipeline.objects.workflows import parse_workflow, workflow_from_mapping

__all__ = [
    "EPOCH",
    "node_from_mapping",
    "parse_node",
    "parse_pod",
    "parse_workflow",
    "pod_from_mapping",
    "workflow_from_mapping",
]
