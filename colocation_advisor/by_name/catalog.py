"""Find the subject that a name means, and describe a new pod of it from one that runs."""

from collections import defaultdict
from collections.abc import Callable, Mapping
from typing import Any, Final

import msgspec

from diagnosis.team_access.namespaces import map_function_teams
from featurestore.records.subjects import choose_match
from featurestore.snapshot import Snapshot, iter_rows
from pipeline.errors import BadInput
from pipeline.objects.workloads import omit_kind
from pipeline.workload_names import WorkloadName, respell_name
from rules.hpa.plugin import ConsumerIndex
from rules.view.function_arrays import action_of
from rules.view.policy_settings import Policy
from rules.view.view import View
from rules.view.workloads import parse_workload_name

_POD_COLUMNS: Final = ("namespace", "node", "labels", "cpu_request_cores", "memory_request_bytes", "other_requests")
_MAX_QUOTED: Final = 300


class UnknownName(BadInput):
    """No workload or function that the user may see has this name."""


class Catalog:
    """The subjects of one cluster in one snapshot. See `featurestore.records.subjects`."""

    def __init__(self, snapshot: Snapshot, view: View) -> None:
        tables = view.snapshot.tables
        self._subjects = view.snapshot.workloads.subjects
        self._teams = map_function_teams(snapshot, view.cluster)
        self._pods: dict[str, dict[str, Any]] = {}
        self._nodes = defaultdict[str, set[str]](set)
        for pod in iter_rows(tables["placements"].sort_by("started"), ("function", "workload", *_POD_COLUMNS)):
            if name := pod["function"] or pod["workload"]:
                self._pods[name] = pod
                self._nodes[name].add(pod["node"])
        names = {*view.snapshot.functions.names, *tables["workload_summaries"]["workload"].to_pylist(), *self._pods}
        self._names = names - (self._subjects.operations - self._subjects.owners)
        self._by_short_name = defaultdict[str, list[str]](list)
        for name in self._names:
            self._by_short_name[omit_kind(name)].append(name)

    def find_team(self, subject: str) -> str:
        """Return the Kubernetes namespace that may see a subject, or "" if none may."""
        return self._teams.get(subject, WorkloadName.parse(subject).namespace)

    def find(self, name: str, namespace: str, intents: ConsumerIndex, is_visible: Callable[[str], bool]) -> str:
        """Return the visible subject that a name means. A name without a slash may be one of the `namespace`.

        Raises:
            UnknownName: If there is none.
            BadInput: If there are several.
        """
        declared = ["/".join((home, kind.lower(), object_)) for home, kind, object_ in intents.by_object]
        spellings = [name] if "/" in name or not namespace else [f"{namespace}/{name}", name]
        for spelling in spellings:
            # `list_matches` reads all names that it gets, so it gets only those that could match.
            likely = {spelling, respell_name(spelling), *self._subjects.list_owners(spelling)} & self._names
            visible = set(filter(is_visible, likely.union(self._by_short_name.get(spelling, ()), declared)))
            if subject := choose_match(spelling, self._subjects.list_matches(spelling, visible)):
                return subject
        raise UnknownName(
            f"no workload or function {name[:_MAX_QUOTED]!r} is known; use namespace/name or namespace/kind/name, as"
            " colocate workloads and /v1/workloads list them"
        )

    def describe_pod(self, subject: str, view: View, policy: Policy, intents: ConsumerIndex) -> dict[str, Any]:
        """Return a pod with the labels and requests of the subject's newest one, and the tolerations of its nodes."""
        running = self._pods.get(subject, {})
        namespace = running.get("namespace") or self.find_team(subject) or WorkloadName.parse(subject).namespace
        metadata: dict[str, Any] = {
            "name": WorkloadName.parse(subject).name,
            "namespace": namespace,
            "labels": msgspec.json.decode(running.get("labels") or "{}"),
        }
        kind = "Pod"
        if is_bare_function(subject, view):
            metadata["annotations"] = _name_workflow(subject, namespace, view, policy)
        elif (workload := parse_workload_name(subject)) and workload.kind != "Pod":
            kind = workload.kind[0].upper() + workload.kind[1:]
            metadata["ownerReferences"] = [{"kind": kind, "name": workload.name, "controller": True}]

        requests = {"cpu": running.get("cpu_request_cores"), "memory": running.get("memory_request_bytes")}
        requests |= msgspec.json.decode(running.get("other_requests") or "{}")
        consumers = intents.by_object.get((namespace, kind, metadata["name"]), ())
        names = sorted({intents.consumers[each].container for each in consumers} - {""}) or ["main"]
        containers: list[dict[str, Any]] = [{"name": name} for name in names]
        containers[0]["resources"] = {"requests": {key: amount for key, amount in requests.items() if amount}}
        nodes = view.nodes
        codes = {nodes.taint_of[nodes.index[node]] for node in self._nodes.get(subject, ()) if node in nodes.index}
        # A pod stays on a node that is cordoned or failing, whether it tolerates that or not.
        keys = {taint.key for code in codes for taint in nodes.taints[code] if "kubernetes.io/" not in taint.key}
        tolerations = [{"key": key, "operator": "Exists"} for key in sorted(keys)]
        return {"metadata": metadata, "spec": {"containers": containers, "tolerations": tolerations}}


def get_catalog(snapshot: Snapshot, view: View) -> Catalog:
    """Return the catalog of the view's cluster (cached)."""
    return view.pairs.memo.get_or_compute("catalog", lambda: Catalog(snapshot, view))


def is_bare_function(subject: str, view: View) -> bool:
    """Return whether a subject is a function whose pods have no workload, as in OpenWhisk."""
    function = view.functions.index.get(subject)
    is_declared = subject in view.snapshot.workloads.declared
    return function is not None and not view.functions.is_workload[function] and not is_declared


def _name_workflow(function: str, namespace: str, view: View, policy: Policy) -> Mapping[str, str]:
    """Return the annotations for the workflow that has the function as an action, if there is exactly one."""
    matches = [
        {"workflow": f"{home}/{name}", policy.key("action"): action.name}
        for (home, name), workflow in view.workflows.items()
        if home == namespace or home in policy.workflow_namespaces
        for action in workflow.actions
        if action_of(action.name) == action_of(function)
    ]
    return matches[0] if len(matches) == 1 else {}
