"""Maps OpenWhisk pod names and labels to function names.

OpenWhisk names a pod ``{prefix}-{invoker}-{n}-{namespace}-{action}``. It keeps only the letters and digits of the
namespace and the action, in lower case, and truncates the name to 63 characters (see ``KubernetesContainer`` and
``ContainerProxy.containerName`` in OpenWhisk). Different functions can therefore have the same pod name.
"""

import re
from bisect import bisect_left
from collections.abc import Iterable, Iterator

MAX_POD_NAME_LENGTH = 63
_NON_ALPHANUMERIC = re.compile(r"[^a-z0-9]+")
_FULL_NAME = re.compile(r".+-[0-9]+-([a-z0-9]+)-([a-z0-9]+)")
_TRUNCATED_IN_ACTION = re.compile(r".+-[0-9]+-([a-z0-9]+-[a-z0-9]*)")
_TRUNCATED_IN_NAMESPACE = re.compile(r".+-[0-9]+-([a-z0-9]+)")
_PREWARM = "prewarm"


def mangle(name: str) -> str:
    """Reduce a namespace or action name to lower-case letters and digits, as OpenWhisk does in pod names."""
    return _NON_ALPHANUMERIC.sub("", name.lower())


def normalize_key(key: object) -> str:
    """Normalize a field name or annotation key, so that different spellings of it compare equal.

    Any ``prefix/`` is removed, and only lower-cased letters and digits remain: ``a.io/Disk-Type`` becomes
    ``disktype``.
    """
    return mangle(str(key).rpartition("/")[2])


class FunctionIndex:
    """Finds functions (``namespace/[package/]action``) by the names and labels of their pods."""

    def __init__(self, functions: Iterable[str] = ()) -> None:
        self._functions: set[str] = set()
        self._by_mangled_name: dict[str, tuple[str, ...]] = {}
        self._by_label: dict[str, tuple[str, ...]] = {}
        self._sorted_names: list[str] = []
        self._add(functions)

    def __contains__(self, function: str) -> bool:
        return function in self._functions

    def extended(self, functions: Iterable[str]) -> "FunctionIndex":
        """Return a copy of the index that also contains the given functions."""
        index = FunctionIndex()
        index._functions = set(self._functions)
        index._by_mangled_name = dict(self._by_mangled_name)
        index._by_label = dict(self._by_label)
        index._add(functions)
        return index

    def candidates(self, pod: str) -> frozenset[str]:
        """Return every function that a pod with this name could belong to."""
        full = _FULL_NAME.fullmatch(pod)
        if full and full[1] == _PREWARM:
            return frozenset()
        functions = set(self._by_mangled_name.get(f"{full[1]}-{full[2]}", ()) if full else ())
        # A truncated name is one character shorter if it would have ended in a dash.
        if len(pod) >= MAX_POD_NAME_LENGTH - 1:
            for pattern in (_TRUNCATED_IN_ACTION, _TRUNCATED_IN_NAMESPACE):
                if truncated := pattern.fullmatch(pod):
                    functions.update(self._find_by_prefix(truncated[1]))
        return frozenset(functions)

    def function_for_pod(self, pod: str) -> str | None:
        """Return the function of a pod name, or None if no function or several functions match."""
        functions = self.candidates(pod)
        return next(iter(functions)) if len(functions) == 1 else None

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
            action = path.rpartition("/")[2]
            # Some invokers include the package in the pod name and some do not.
            for name in {f"{mangle(namespace)}-{mangle(part)}" for part in {path, action}}:
                self._by_mangled_name[name] = (*self._by_mangled_name.get(name, ()), function)
            if action != path:
                label = f"{namespace}/{action}"
                self._by_label[label] = (*self._by_label.get(label, ()), function)
        self._sorted_names = sorted(self._by_mangled_name)

    def _find_by_prefix(self, prefix: str) -> Iterator[str]:
        for position in range(bisect_left(self._sorted_names, prefix), len(self._sorted_names)):
            name = self._sorted_names[position]
            if not name.startswith(prefix):
                return
            yield from self._by_mangled_name[name]
