"""Collector for workflow objects, which are stored as one JSON document each."""

from datetime import datetime

from pipeline.clients import api_paths
from pipeline.collectors.kubernetes_helpers import canonical_json, parse_items, rows_to_table
from pipeline.errors import SourceError
from pipeline.objects import parse_workflow
from pipeline.records import Batch
from pipeline.schemas import WORKFLOWS
from pipeline.source_interfaces import ListObjects

PATH = api_paths.WORKFLOWS.path()


def collect(list_objects: ListObjects, at: datetime) -> Batch:
    """List the workflows. The batch is empty if the cluster does not have the resource definition.

    Raises:
        SourceError: If the request fails for any other reason.
    """
    try:
        items = list_objects(PATH).items
    except SourceError as error:
        if error.reason != "status_404":
            raise
        items = ()
    workflows, rejected = parse_items("workflows", items, parse_workflow)
    rows: list[tuple[object, ...]] = [
        (workflow.namespace, workflow.name, canonical_json(workflow)) for workflow in workflows
    ]
    return Batch("workflows", rows_to_table(WORKFLOWS, rows), rejected=rejected, watermark=at)
