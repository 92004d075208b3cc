"""The nodes that a stream job's host constraints leave to a pod of it, and what they write into the pod."""

from collections.abc import Iterable

import numpy as np

from rules.affinity.selectors import expressions_mask
from rules.framework.advice import Advice, Reason, RequiredNodeTerm, empty_advice
from rules.framework.candidates import Candidates, Mask
from rules.framework.request import Request
from rules.hosts import labels
from rules.view.nodes import Nodes
from rules.view.policy import Policy
from rules.view.view import View


def hosts(request: Request, view: View, policy: Policy) -> Advice:
    """Require what was planned when the job was submitted."""
    rules = request.hosts
    if rules is None:
        return empty_advice("hosts")
    mask = _matching_nodes(view.nodes, rules.needs)
    if rules.node:
        mask &= np.array([name == rules.node for name in view.nodes.names], dtype=np.bool_)
    count = int(np.count_nonzero(mask))
    pe, job = rules.labels.get(labels.PE_LABEL, ""), rules.labels.get(labels.JOB_LABEL, "")
    said = f"PE {pe} of stream job {job}: its host constraints admit {count} of {len(view.nodes)} nodes"
    return Advice(
        "hosts", Candidates.from_mask(mask), terms=tuple(rules.additions()), reasons=lambda: (Reason("hosts", said),)
    )


def _matching_nodes(nodes: Nodes, needs: Iterable[RequiredNodeTerm]) -> Mask:
    mask = np.ones(len(nodes), dtype=np.bool_)
    for need in needs:
        either = np.zeros(len(nodes), dtype=np.bool_)
        for expressions in need.alternatives:
            either |= expressions_mask(nodes, expressions)
        mask &= either
    return mask
