"""Spreads a burst of new pods over the nodes.

Pods are admitted faster than the view follows the cluster, so all pods of a burst would prefer the same nodes. Each
patched pod is therefore assumed on one of its best nodes, where it counts until the scheduler binds it.
"""

from collections import deque
from datetime import datetime, timedelta
from typing import Final

from colocation_advisor.server.state.assumed_pods import AssumedPods
from rules.affinity.patch_agreement import PodBurst
from rules.recommend import Evaluation
from rules.view.function_arrays import namespace_of
from rules.view.running_pods import AssumedPod
from rules.view.updates import Changes, apply_changes
from rules.view.view import View

#: A pod is assumed on one of at most this many best nodes.
_MAX_BEST_NODES: Final = 50

#: A burst is more patched pods than nodes, and at least this many, within the window.
_MIN_BURST_PODS: Final = 30
_BURST_WINDOW: Final = timedelta(seconds=10)


class BurstSpreader:
    """Adds the pods that were assumed since a view was loaded to that view. Not thread-safe.

    Updating a view takes milliseconds in a large cluster. It is therefore put off while pods can be assumed on
    different nodes that are equally good.
    """

    def __init__(self, assumed_pods: AssumedPods) -> None:
        self._assumed_pods = assumed_pods
        self._loaded: View | None = None
        self._updated: View | None = None
        #: The pods that the view does not count yet, by node.
        self._uncounted: dict[str, AssumedPod] = {}
        self._patch_times: deque[datetime] = deque()

    def current_view(self, loaded: View, at: datetime) -> View:
        """Return the view for the next pod: the loaded one, with later assumed pods, and marked during a burst."""
        if loaded is not self._loaded:
            self._loaded = loaded
            self._updated = None
            self._uncounted = {}
        while self._patch_times and at - self._patch_times[0] > _BURST_WINDOW:
            self._patch_times.popleft()
        view = self._updated or loaded
        is_burst = len(self._patch_times) >= max(len(view.nodes), _MIN_BURST_PODS)
        return view.with_input(PodBurst()) if is_burst else view

    def assume(self, evaluation: Evaluation, at: datetime, *, replaces: str) -> None:
        """Assume a patched pod on one of its best nodes.

        Args:
            evaluation: The pod's evaluation, which used the latest result of `current_view`.
            at: The time of the admission.
            replaces: The ID of an earlier decision about the same pod, or an empty string.
        """
        request = evaluation.request
        self._assumed_pods.forget(request.pod.namespace, replaces)
        best = [evaluation.view.nodes.names[node] for node in evaluation.top_nodes[:_MAX_BEST_NODES].tolist()]
        if not best:
            return
        unused = [node for node in best if node not in self._uncounted]
        pod = AssumedPod(evaluation.decision, (unused or best)[0], _name_assumed(evaluation), request.pod.requests)
        self._assumed_pods.add(request.pod.namespace, pod)
        self._patch_times.append(at)
        # A required term is safe only if the next pod sees how much capacity is left.
        if len(unused) > 1 and not evaluation.requires_learned_terms:
            self._uncounted[pod.node] = pod
            return
        view = self._updated or self._loaded
        assert view is not None
        self._updated = apply_changes(view, at, Changes(assumed=(*self._uncounted.values(), pod)))
        self._uncounted = {}


def _name_assumed(evaluation: Evaluation) -> str:
    """Return the function or workload that the pod counts as for others. A Workflow lets a pod name any function."""
    identity = evaluation.request.identity
    namespace = evaluation.request.pod.namespace
    is_own_workload = not identity.is_function and namespace_of(identity.name) == namespace
    if is_own_workload or evaluation.view.functions.name_index.covers(namespace):
        return identity.name
    return ""
