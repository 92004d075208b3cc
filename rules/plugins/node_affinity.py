"""Nodes that the pod's own nodeSelector and required node affinity admit."""

from collections.abc import Mapping
from typing import Any, Final

import msgspec
import numpy as np

from rules.affinity.selectors import required_mask, selector_mask
from rules.framework.advice import Advice, Reason
from rules.framework.candidates import Candidates
from rules.framework.request import Request
from rules.view.nodes import Nodes
from rules.view.policy import Policy
from rules.view.view import View

_NO_RESTRICTION: Final = Advice("own")


def filter_node_affinity(request: Request, view: View, policy: Policy) -> Advice:
    """Allow what the pod's own rules allow; they stay in the pod as they are."""
    nodes = view.nodes
    selector, affinity = request.spec.get("nodeSelector") or {}, request.affinity.get("nodeAffinity") or {}
    if not selector and not affinity:
        return _NO_RESTRICTION
    return nodes.memo.get_or_compute(
        ("own", msgspec.json.encode((selector, affinity))), lambda: _evaluate(nodes, selector, affinity)
    )


def _evaluate(nodes: Nodes, selector: Mapping[str, str], affinity: Mapping[str, Any]) -> Advice:
    mask = selector_mask(nodes, selector) & required_mask(nodes, affinity)
    admitted = int(np.count_nonzero(mask))
    if admitted == len(nodes):
        return _NO_RESTRICTION
    said = Reason("own", f"the pod's own node rules admit {admitted} of {len(nodes)} nodes")
    return Advice("own", Candidates.from_mask(mask), reasons=lambda: (said,))
