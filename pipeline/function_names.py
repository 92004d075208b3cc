"""Decide which OpenWhisk function a pod runs, from its labels, the invoker's log and its name.

OpenWhisk names a pod ``wsk{invoker}-{n}-{namespace}-{action}``. The namespace is the caller's, and the package is
omitted. Both parts keep their letters and digits in lower case, an underscore becomes a dash, and the name is cut to
63 characters (see ``KubernetesContainer`` and ``ContainerProxy.containerName`` in OpenWhisk). Different functions can
therefore have the same pod name. A prewarmed pod is named after its runtime. With the newer scheduler, the action's
own namespace and its package are joined: ``guest/images/crop`` becomes ``guestimages-crop``.

The invoker labels a pod once it has started, unless the action is in a package, a name is no valid label value, or
the newer scheduler is used.
"""

import copy
import re
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Final

from pipeline.workload_names import UNIDENTIFIED_ACTIONS, WorkloadName

MAX_POD_NAME_LENGTH: Final = 63
#: The Kubernetes namespace that OpenWhisk's documentation installs it in.
DEFAULT_NAMESPACES: Final = ("openwhisk",)
ALL_NAMESPACES: Final = "*"
#: The keys of the labels that hold an action's namespace and name.
FUNCTION_LABELS: Final = ("openwhisk/namespace", "openwhisk/action")
#: The names of action pods. DuckDB evaluates this pattern too.
ACTION_POD_PATTERN: Final = r"wsk.*-[0-9]+-[a-z0-9].*"

_NON_ALPHANUMERIC = re.compile(r"[^a-z0-9]+")
_CHART_PREFIX = re.compile(r"(?:wsk|.*?invoker-)[0-9]+-[0-9]+-")
_COUNTER = re.compile(r"(?<=-)[0-9]+-")
_PREWARM = re.compile(r"prewarm(?:-[a-z0-9]*)?")
#: Neither Kubernetes nor OpenWhisk allows parentheses in a name, so no tenant can choose this one.
_UNIDENTIFIED = f"/pods/{UNIDENTIFIED_ACTIONS}"


def mangle(name: str) -> str:
    """Reduce a name to its letters and digits, in lower case."""
    return _NON_ALPHANUMERIC.sub("", name.lower())


def spell_in_pod_name(name: str) -> str:
    """Return a namespace or action as it appears in pod names: ``Make.Report_v2`` becomes ``makereport-v2``."""
    return "-".join(map(mangle, name.split("_")))


def is_prewarm_pod(pod: str) -> bool:
    """Return whether a name is that of a prewarmed pod, which starts before its function is chosen."""
    return any(map(_PREWARM.fullmatch, _strip_prefix(pod)))


def guess_function(pod: str, namespaces: Iterable[str] = ()) -> str | None:
    """Return ``namespace/action`` as an action pod's name spells it, or None if the name does not say.

    The namespace ends at the first dash, unless one of the known OpenWhisk `namespaces` is longer.
    """
    names = _strip_prefix(pod)
    if len(names) != 1 or len(pod) >= MAX_POD_NAME_LENGTH - 1 or is_prewarm_pod(pod):
        return None
    [name] = names
    known = [each for each in sorted(namespaces) if name.startswith(f"{spell_in_pod_name(each)}-")]
    namespace = max(known, key=len, default=name.partition("-")[0])
    action = name.removeprefix(spell_in_pod_name(namespace))[1:]
    if not action or action.startswith("invokerhealthtestaction"):
        return None
    return f"{namespace}/{action.replace('-', '_')}"


def is_function(workload: str) -> bool:
    """Return whether a workload of a scan is a function. A scan knows no packages, and other names have a kind."""
    return workload.count("/") == 1


def is_same_in_pod_names(first: str, second: str) -> bool:
    """Return whether the pods of two functions have the same names, as ``a/images/Crop`` and ``a/crop`` do."""
    names = (WorkloadName.parse(function.removeprefix("/")) for function in (first, second))
    return len({spell_in_pod_name(f"{name.namespace}_{name.name}") for name in names}) == 1


def name_unidentified(namespace: str) -> str:
    """Return the name that stands for all action pods of a Kubernetes namespace whose function is unknown."""
    return namespace + _UNIDENTIFIED


def is_unidentified(workload: str) -> bool:
    """Return whether a name comes from `name_unidentified`. Such pods can be suspected, but never blamed."""
    return workload.endswith(f"/{UNIDENTIFIED_ACTIONS}")  # A stored slice may spell the kind differently.


def normalize_key(key: object) -> str:
    """Normalize a field name or annotation key, so that different spellings of it compare equal.

    Any ``prefix/`` is removed, and only lower-cased letters and digits remain: ``a.io/Disk-Type`` becomes
    ``disktype``.
    """
    return mangle(str(key).rpartition("/")[2])


class FunctionIndex:
    """Finds the function (``namespace/[package/]action``) of a pod.

    Args:
        functions: The known functions.
        callers: Pairs of a shared function and another OpenWhisk namespace that invoked it.
        namespaces: The Kubernetes namespaces of OpenWhisk. Anyone can imitate an action pod elsewhere.
    """

    def __init__(
        self,
        functions: Iterable[str] = (),
        callers: Iterable[tuple[str, str]] = (),
        namespaces: Collection[str] = DEFAULT_NAMESPACES,
    ) -> None:
        self._namespaces = namespaces
        self._callers = defaultdict[str, list[str]](list)
        for function, caller in callers:
            self._callers[function].append(caller)
        self._functions: set[str] = set()
        self._by_name: dict[str, tuple[str, ...]] = {}
        self._by_loose_name: dict[str, tuple[str, ...]] = {}
        self._by_label: dict[str, tuple[str, ...]] = {}
        self._sorted_names: list[str] = []
        self._add(functions)

    def __contains__(self, function: str) -> bool:
        return function in self._functions

    def extended(self, functions: Iterable[str]) -> FunctionIndex:
        """Return a copy of the index that also contains the given functions."""
        index = copy.copy(self)
        index._functions = set(self._functions)
        index._by_name = dict(self._by_name)
        index._by_loose_name = dict(self._by_loose_name)
        index._by_label = dict(self._by_label)
        index._add(functions)
        return index

    def covers(self, namespace: str) -> bool:
        """Return whether OpenWhisk runs actions in a Kubernetes namespace."""
        return namespace in self._namespaces or ALL_NAMESPACES in self._namespaces

    def is_action_pod(self, namespace: str, pod: str) -> bool:
        """Return whether a pod without an owner was created by an invoker, even if its function is unknown."""
        return self.covers(namespace) and re.fullmatch(ACTION_POD_PATTERN, pod) is not None

    def identify(
        self,
        namespace: str,
        pod: str,
        labels: Mapping[str, str],
        label_keys: tuple[str, str] = FUNCTION_LABELS,
        logged: Collection[str] | None = None,
    ) -> str | None:
        """Return the only result of `list_matches` for a pod in one of OpenWhisk's Kubernetes namespaces, or None."""
        if not self.covers(namespace):
            return None
        return _only(self.list_matches(pod, labels, label_keys, logged))

    def list_matches(
        self, pod: str, labels: Mapping[str, str], label_keys: tuple[str, str], logged: Collection[str] | None = None
    ) -> frozenset[str]:
        """Return the functions that a pod may run.

        The labels come first, because only the invoker can set them. The log may quote an action's output, so it
        only chooses among the functions that the pod's name allows. If it names none of them, the pod may belong to
        a tenant whose activations are not collected.

        Args:
            pod: The pod's name.
            labels: Its labels, if they are known.
            label_keys: The keys of OpenWhisk's namespace and action labels.
            logged: The functions of the collected activations that the invoker's log sent to the pod, or None if the
                log does not mention the pod.
        """
        owner, action = (labels.get(key, "") for key in label_keys)
        if owner == "whisk.system" and action.startswith("invokerHealthTestAction"):
            return frozenset()
        if owner and action:
            return frozenset([self.function_for_labels(owner, action)])
        if logged is None:
            return self.candidates(pod)
        if is_prewarm_pod(pod):
            return frozenset(logged)
        return self.candidates(pod).intersection(logged)

    def candidates(self, pod: str) -> frozenset[str]:
        """Return every function that a pod with this name could have been created for."""
        functions = set[str]()
        for name in _strip_prefix(pod):
            if _PREWARM.fullmatch(name):
                return frozenset()
            functions.update(self._by_name.get(name) or self._by_loose_name.get(name, ()))
            # A truncated name is one character shorter if it would have ended in a dash.
            if len(pod) >= MAX_POD_NAME_LENGTH - 1:
                functions.update(self._find_by_prefix(name))
        return frozenset(functions)

    def function_for_pod(self, pod: str) -> str | None:
        """Return the function of a pod name, or None if no function or several functions match."""
        return _only(self.candidates(pod))

    def has_unique_name(self, function: str) -> bool:
        """Return whether the name of a new pod would identify a function, with the chart's usual prefix."""
        namespace, _, action = WorkloadName.parse(function)
        pod = f"wskowdev-invoker-00-1000-{spell_in_pod_name(f'{namespace}_{action}')}"
        return self.candidates(pod[:MAX_POD_NAME_LENGTH].rstrip("-")) <= {function}

    def function_for_labels(self, namespace: str, action: str) -> str:
        """Return the function for OpenWhisk's labels, which omit the package.

        The result is ``namespace/action``, unless that function is unknown and exactly one package has the action.
        """
        function = f"{namespace}/{action}"
        if function in self._functions:
            return function
        packaged = self._by_label.get(function, ())
        return packaged[0] if len(packaged) == 1 else function

    def _add(self, functions: Iterable[str]) -> None:
        for function in functions:
            if function in self._functions:
                continue
            self._functions.add(function)
            namespace, _, path = function.partition("/")
            if not path:
                continue
            package, _, action = path.rpartition("/")
            for owner in {namespace, namespace + package, *self._callers.get(function, ())}:
                _append(self._by_name, spell_in_pod_name(f"{owner}_{action}").rstrip("-"), function)
            # A modified invoker may drop the underscores or keep the package. These spellings are tried last.
            for part in {path, action}:
                _append(self._by_loose_name, f"{spell_in_pod_name(namespace)}-{mangle(part)}", function)
            if action != path:
                _append(self._by_label, f"{namespace}/{action}", function)
        self._sorted_names = sorted(self._by_name)

    def _find_by_prefix(self, prefix: str) -> Iterator[str]:
        for position in range(bisect_left(self._sorted_names, prefix), len(self._sorted_names)):
            name = self._sorted_names[position]
            if not name.startswith(prefix):
                return
            yield from self._by_name[name]


def _strip_prefix(pod: str) -> list[str]:
    """Return what follows the counter in a pod's name. Outside the Helm chart, any number could be the counter."""
    if prefix := _CHART_PREFIX.match(pod):
        return [pod[prefix.end() :]]
    return [pod[counter.end() :] for counter in _COUNTER.finditer(pod[:MAX_POD_NAME_LENGTH])]


def _append(groups: dict[str, tuple[str, ...]], key: str, function: str) -> None:
    groups[key] = (*groups.get(key, ()), function)


def _only(functions: Collection[str]) -> str | None:
    return next(iter(functions)) if len(functions) == 1 else None
