"""What was learned of each function, worked out before its first pod comes; it holds for as long as the snapshot."""

from collections.abc import Iterator

import numpy as np

from rules.framework.request import Request
from rules.plugins import interference, node_speed
from rules.view.policy import Policy
from rules.view.view import View


def busiest(view: View, limit: int) -> list[int]:
    """Return the numbers of at most *limit* functions that something was learned of, most running pods first."""
    function, entries = view.running.flatten()
    pods = np.bincount(function, entries.pods, len(view.functions))[: len(view.snapshot.functions)]
    first: list[int] = np.argsort(-pods, kind="stable")[:limit].tolist()
    return first


def warm(view: View, policy: Policy, limit: int) -> Iterator[int]:
    """Work out what the rules keep of the `busiest` functions, one at each step, which yields its number."""
    for function in busiest(view, limit):
        request = Request(
            pod={},
            name="",
            namespace="",
            cluster=view.cluster,
            mode=policy.mode,
            requests={},
            function=function,
            function_name=view.functions.names[function],
            importance=int(view.functions.importance[function]),
        )
        interference.get_profile(request, view, policy)
        node_speed.get_node_type_factors(function, view)
        yield function
