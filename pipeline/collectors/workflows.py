"""Workflows: what their designers say of functions, as one JSON document each."""

from datetime import datetime

from pipeline.collectors.base import canonical_json, parse_items, rows_to_table
from pipeline.errors import SourceError
from pipeline.objects import parse_workflow
from pipeline.ports import ListObjects
from pipeline.records import Batch
from pipeline.schemas import WORKFLOWS

PATH = "/apis/wp5.physics-faas.eu/v1alpha1/workflows"


def collect(list_objects: ListObjects, at: datetime) -> Batch:
    """List the workflows at *at*: none where the cluster does not know the kind.

    Raises `pipeline.errors.SourceError` where the list itself fails otherwise.
    """
    try:
        items = list_objects(PATH).items
    except SourceError as error:
        if error.reason != "status_404":
            raise
        items = ()
    workflows, refused = parse_items("workflows", items, parse_workflow)
    rows: list[tuple[object, ...]] = [(each.namespace, each.name, canonical_json(each)) for each in workflows]
    return Batch("workflows", rows_to_table(WORKFLOWS, rows), rejected=refused, watermark=at)
