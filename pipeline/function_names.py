"""Which function a pod's name speaks of: OpenWhisk names its pods after the action, but not reversibly.

The name is ``{prefix}-{invoker}-{n}-{namespace}-{action}``; of namespace and action only letters and digits are
kept, in lower case, and the whole is cut at 63 (openwhisk: KubernetesContainer, ContainerProxy.containerName). Two
actions may come out alike; then the name tells nothing. Pure.
"""

import re
from array import array
from bisect import bisect_left
from collections.abc import Iterable, Iterator, Sequence

import numpy as np

from pipeline.lookup import Lookup, Numbered, Share

MAX_POD_NAME_LENGTH = 63
_NON_ALPHANUMERIC = re.compile(r"[^a-z0-9]+")
_FULL_NAME = re.compile(r".+-[0-9]+-([a-z0-9]+)-([a-z0-9]+)")
_TRUNCATED_IN_ACTION = re.compile(r".+-[0-9]+-([a-z0-9]+-[a-z0-9]*)")
_TRUNCATED_IN_NAMESPACE = re.compile(r".+-[0-9]+-([a-z0-9]+)")
_PREWARM = "prewarm"


def mangle(name: str) -> str:
    """What is left of a namespace or an action in a pod's name."""
    return _NON_ALPHANUMERIC.sub("", name.lower())


def normalize_key(key: object) -> str:
    """What is left of a key that people write: letters and digits in lower case, without its prefix."""
    return mangle(str(key).rpartition("/")[2])


class FunctionIndex:
    """Known functions (``namespace/action`` or ``namespace/package/action``) by what pods of theirs are called.

    *former* is one that these functions are added to. What is called how is worked out again where it is asked. Where
    the functions are numbered already, and there is no former one, their numbers and names are not kept twice.
    """

    def __init__(self, functions: Iterable[str] = (), former: "FunctionIndex | None" = None) -> None:
        if former is not None and former._former is not None:  # never more than two that are to be asked
            functions, former = (*former._names, *functions), former._former
        self._former: FunctionIndex | None = former
        if isinstance(functions, Numbered) and former is None:
            self._known = functions
        else:
            fresh = dict.fromkeys(functions)
            self._known = Numbered(tuple(each for each in fresh if former is None or each not in former._known))
        self._names: Sequence[str] = self._known.names
        names = self._names
        said = sorted((text, place) for place, text in _mangled_names(names))
        self._by_name = Lookup(said, lambda place, text: _mangled_name(names, place) == text)
        self._sorted = memoryview(array("i", (place for _, place in said)))
        bare = ((short, number) for number, name in enumerate(names) if (short := _without_package(name)) != name)
        self._by_label = Lookup(bare, lambda number, text: _without_package(names[number]) == text)

    def shared(self, share: Share, name: str) -> "FunctionIndex":
        """Return this with its columns, called after *name*, as *share* has them."""
        self._by_name.shared(share, f"{name}.names")
        self._by_label.shared(share, f"{name}.labels")
        self._sorted = share(f"{name}.sorted", np.asarray(self._sorted)).data
        return self

    def extended(self, functions: Iterable[str]) -> "FunctionIndex":
        """Return an index of these functions too; this one stays as it is."""
        return FunctionIndex(functions, self)

    def candidates(self, pod: str) -> frozenset[str]:
        """Return every known function that a pod of this name may belong to."""
        whole = _FULL_NAME.fullmatch(pod)
        if whole and whole[1] == _PREWARM:
            return frozenset()
        found: set[str] = set()
        if whole:
            found.update(self._find_by_mangled_name(f"{whole[1]}-{whole[2]}"))
        if len(pod) >= MAX_POD_NAME_LENGTH - 1:  # one less where the cut fell behind a dash, which cannot end a name
            for pattern in (_TRUNCATED_IN_ACTION, _TRUNCATED_IN_NAMESPACE):
                tail = pattern.fullmatch(pod)
                if tail:
                    found.update(self._find_by_prefix(tail[1]))
        return frozenset(found)

    def function_for_pod(self, pod: str) -> str | None:
        """Return the one known function that a pod of this name belongs to; None where none or several may."""
        found = self.candidates(pod)
        return next(iter(found)) if len(found) == 1 else None

    def function_for_labels(self, namespace: str, action: str) -> str:
        """Return the function of a labelled pod; a label without the package names the one action it fits."""
        function = f"{namespace}/{action}"
        if self._contains(function):
            return function
        found = self._find_by_label(function)
        return found[0] if len(found) == 1 else function

    def _contains(self, function: str) -> bool:
        return function in self._known or (self._former is not None and self._former._contains(function))

    def _find_by_mangled_name(self, text: str) -> list[str]:
        former = self._former._find_by_mangled_name(text) if self._former is not None else []
        return former + [self._names[place // 2] for place in self._by_name.of(text)]

    def _find_by_label(self, text: str) -> list[str]:
        former = self._former._find_by_label(text) if self._former is not None else []
        return former + [self._names[number] for number in self._by_label.of(text)]

    def _find_by_prefix(self, start: str) -> Iterator[str]:
        if self._former is not None:
            yield from self._former._find_by_prefix(start)
        names, places = self._names, self._sorted
        for at in range(bisect_left(places, start, key=lambda place: _mangled_name(names, place)), len(places)):
            if not _mangled_name(names, places[at]).startswith(start):
                return
            yield names[places[at] // 2]


def _without_package(function: str) -> str:
    """Return *function* without its package, which labels do not tell."""
    namespace, slash, action = function.partition("/")
    return f"{namespace}{slash}{action.rpartition('/')[2]}"


def _mangled_names(names: Sequence[str]) -> Iterator[tuple[int, str]]:
    """Yield what pods of *names* are called, each at twice the function's number, or one behind without its package.

    With the package or without it: invokers of either kind are met.
    """
    for number, name in enumerate(names):
        if not name.partition("/")[2]:
            continue
        whole = _mangled_name(names, 2 * number)
        yield 2 * number, whole
        if _without_package(name) != name and (short := _mangled_name(names, 2 * number + 1)) != whole:
            yield 2 * number + 1, short


def _mangled_name(names: Sequence[str], place: int) -> str:
    name = _without_package(names[place // 2]) if place % 2 else names[place // 2]
    namespace, _, action = name.partition("/")
    return f"{mangle(namespace)}-{mangle(action)}"
