"""The product's own pod labels: which value stands for a name, and which names a value can be.

Whose a running pod is: the function that its labels or its name speak of.
"""

import hashlib
import re
from collections.abc import Callable, Sequence
from typing import Final

from pipeline.function_names import FunctionIndex
from pipeline.lookup import Lookup, Share, alone
from pipeline.records import Labels, Pod
from rules.view.functions import action_of

#: https://kubernetes.io/docs/concepts/overview/working-with-objects/labels/#syntax-and-character-set
_VALUE = re.compile(r"(?:[A-Za-z0-9](?:[-A-Za-z0-9_.]{0,61}[A-Za-z0-9])?)?")
_NAME = re.compile(r"[A-Za-z0-9](?:[-A-Za-z0-9_.]{0,61}[A-Za-z0-9])?")
_PREFIX = re.compile(r"[a-z0-9](?:[-a-z0-9]*[a-z0-9])?(?:\.[a-z0-9](?:[-a-z0-9]*[a-z0-9])?)*")


def is_valid_label_value(value: str) -> bool:
    """Whether *value* may be a label's value ("" may)."""
    return _VALUE.fullmatch(value) is not None


def is_valid_label_key(key: str) -> bool:
    """Whether *key* may be a label's key: ``[prefix/]name``."""
    prefix, slash, name = key.rpartition("/")
    return _NAME.fullmatch(name) is not None and (
        not slash or (len(prefix) <= 253 and _PREFIX.fullmatch(prefix) is not None)
    )


#: Names in Kubernetes have no more characters; a pod with a longer one is refused after its admission.
MAX_NAME_LENGTH: Final = 253
#: Namespace, package and action of OpenWhisk have 256 each at most.
MAX_FUNCTION_LENGTH: Final = 1024


def truncate(text: str, most: int) -> str:
    """Return *text*, of one longer than *most* characters as many, the last of them dots."""
    return text if len(text) <= most else f"{text[: most - 3]}..."


#: So many characters of what somebody wrote are shown in a sentence.
_MAX_QUOTED_LENGTH: Final = 80


def quote_truncated(text: str) -> str:
    """Return *text* in quotes, as it is shown in a sentence: cut where it is long."""
    return repr(truncate(text, _MAX_QUOTED_LENGTH + len("...")))


def label_value(name: str) -> str:
    """Return the label value for *name*: itself where legal, else ``h-`` and 40 hex digits of its SHA-256."""
    if name and is_valid_label_value(name):
        return name
    return f"h-{hashlib.sha256(name.encode()).hexdigest()[:40]}"


def is_hashed(value: str) -> bool:
    """Whether *value* looks like one that `label_value` made of a name that is no label's value."""
    return value.startswith("h-")


_HASHED = re.compile(r"h-[0-9a-f]{40}")
_PREWARM = re.compile(r".+-[0-9]+-prewarm(?:-[a-z0-9]*)?")
_MAX_CACHED_LABELS: Final = 100_000
#: Pods of these owners have their node already: they are never changed.
_NODE_BOUND_OWNERS: Final = ("DaemonSet", "Node")
#: The label by which pods say what program they run, and this one's name: its own pods are never changed either.
APP_NAME_LABEL: Final = "app.kubernetes.io/name"
ADVISOR_APP_NAME: Final = "colocation-advisor"


def is_prewarm_pod(name: str) -> bool:
    """Whether a pod of this *name* was started ahead of any function."""
    return _PREWARM.fullmatch(name) is not None


#: Whether pods of a namespace, with this annotation of a mode, get their own labels overwritten as they are created.
OverwritesLabels = Callable[[str, str | None], bool]


class FunctionResolver:
    """Answers for pods of one cluster, from the functions *known* there.

    One's own labels are believed only of pods in which they are *overwritten*: elsewhere anybody may have written
    them. Of a whole pod they are believed only beside the decision that overwrote them: one that was admitted without
    an answer, or that is always left alone, has none.
    """

    def __init__(
        self,
        index: FunctionIndex,
        known: Sequence[str],
        function_labels: tuple[str, str],
        label_prefix: str,
        overwritten: OverwritesLabels,
        share: Share = alone,
    ) -> None:
        self._names = known
        self._actions = Lookup(
            ((label_value(action_of(name)), number) for number, name in enumerate(known)),
            lambda number, value: label_value(action_of(known[number])) == value,
        ).shared(share, "owners.actions")
        self._functions = Lookup(
            ((label_value(name), number) for number, name in enumerate(known)),
            lambda number, value: label_value(known[number]) == value,
        ).shared(share, "owners.functions")
        self._index = index
        self._namespace, self._action = function_labels
        self._function_label, self._decision, self._mode, self._ignored = (
            f"{label_prefix}/{name}" for name in ("function", "decision", "mode", "ignore")
        )
        self._overwritten = overwritten
        self._cache: dict[tuple[str, str], str] = {}

    def function_of(self, pod: Pod) -> str:
        """Return the function that `labelled` says, else an unambiguous pod name; "" where nothing tells."""
        labels = pod.labels
        if self._function_label in labels and not self._has_trusted_decision(pod):
            labels = {key: value for key, value in labels.items() if key != self._function_label}
        said = self.function_from_labels(labels, pod.namespace, pod.annotations.get(self._mode))
        return (self._index.function_for_pod(pod.name) or "") if said is None else said

    def function_from_labels(self, labels: Labels, namespace: str, mode: str | None = None) -> str | None:
        """Return the function that OpenWhisk's labels say, else one's own label; None where there is neither.

        *namespace* and the annotated *mode* are the pod's. A label that names the bare action speaks of the one
        function with that action, else of a function of that very name. "" where one's own label stands for a name
        that is not known.
        """
        action = labels.get(self._action)
        if action:
            said = (labels.get(self._namespace, ""), action)
            function = self._cache.get(said)
            if function is None:
                function = (
                    self._index.function_for_labels(*said) if said[0] else self._resolve_label_value(action) or action
                )
                if len(self._cache) < _MAX_CACHED_LABELS:
                    self._cache[said] = function
            return function
        if self._function_label in labels and self._overwritten(namespace, mode):
            value = labels[self._function_label]
            return self._resolve_label_value(value) or ("" if _HASHED.fullmatch(value) else value)
        return None

    def _resolve_label_value(self, value: str) -> str:
        """Return the function that a label's *value* stands for, or whose action alone it does; "" for none."""
        found = self._functions.of(value)
        if not found and len(found := self._actions.of(value)) != 1:
            return ""
        return self._names[found[-1]]

    def _has_trusted_decision(self, pod: Pod) -> bool:
        """Whether *pod* carries a decision that may be one's own: none is made of pods that are always left alone.

        That a pod was bound to a node by whoever created it cannot be seen any more.
        """
        labels = pod.labels
        left_alone = (
            pod.owner_kind in _NODE_BOUND_OWNERS
            or self._ignored in labels
            or labels.get(APP_NAME_LABEL) == ADVISOR_APP_NAME
        )
        return bool(self.decision_of(pod)) and not left_alone

    def decision_of(self, pod: Pod) -> str:
        """Return the name of one's own decision that *pod* carries, "" for none."""
        return pod.annotations.get(self._decision, "")
