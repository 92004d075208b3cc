"""Read a namespace's LimitRanges, and compare amounts with their bounds."""

import math
from collections.abc import Iterator

from remedies.model.cluster import Cluster
from remedies.model.patches import read_mapping
from remedies.model.pod_cpu import read_amount
from rules.framework.advice import Json


def list_limit_ranges(cluster: Cluster, workload: str) -> Iterator[tuple[str, Json]]:
    """Yield each entry of ``spec.limits`` in a workload's namespace, with the name of its LimitRange."""
    for policy in cluster.list_policies("limitranges", workload):
        for bounds in read_mapping(policy, "spec").get("limits") or ():
            yield policy["metadata"]["name"], bounds


def find_broken_bound(bounds: Json, resource: str, request: float, limit: float) -> str:
    """Return the field of such an entry that forbids a request and a limit, such as ``max``, or ""."""
    highest = read_amount(bounds.get("max"), resource) or math.inf
    ratio = read_amount(bounds.get("maxLimitRequestRatio"), resource) or math.inf
    if request < read_amount(bounds.get("min"), resource):
        return "min"
    if max(request, limit) > highest:
        return "max"
    if limit > ratio * request + 1e-9:
        return "maxLimitRequestRatio"
    return ""
