"""Rule ``hosts``: apply the stored host constraints of a stream job to one of its pods at admission."""

from collections.abc import Iterable

import numpy as np

from featurestore.array_types import Mask
from rules.affinity.selectors import expressions_mask
from rules.framework.advice import Advice, Reason, RequiredNodeTerm, empty_advice
from rules.framework.candidates import Candidates
from rules.framework.request import Request
from rules.hosts import labels
from rules.hosts.pod_rules import PodRules
from rules.view.nodes import Nodes
from rules.view.policy import Policy
from rules.view.view import View


def apply_host_constraints(request: Request, view: View, policy: Policy) -> Advice:
    """Restrict a stream job's pod to the nodes and affinity terms that were planned when the job was submitted."""
    rules = request.inputs.get(PodRules)
    if rules is None:
        return empty_advice("hosts")
    mask = _matching_nodes(view.nodes, rules.needs)
    if rules.node:
        mask &= np.array([name == rules.node for name in view.nodes.names], dtype=np.bool_)
    count = int(np.count_nonzero(mask))
    pe, job = rules.labels.get(labels.PE_LABEL, ""), rules.labels.get(labels.JOB_LABEL, "")
    sentence = f"PE {pe} of stream job {job}: its host constraints admit {count} of {len(view.nodes)} nodes"
    return Advice(
        "hosts",
        Candidates.from_mask(mask),
        terms=tuple(rules.additions()),
        reasons=lambda: (Reason("hosts", sentence),),
    )


def _matching_nodes(nodes: Nodes, terms: Iterable[RequiredNodeTerm]) -> Mask:
    mask = np.ones(len(nodes), dtype=np.bool_)
    for term in terms:
        any_alternative = np.zeros(len(nodes), dtype=np.bool_)
        for expressions in term.alternatives:
            any_alternative |= expressions_mask(nodes, expressions)
        mask &= any_alternative
    return mask
