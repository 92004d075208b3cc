"""Parses the annotations that say which actions of a workflow run together or apart.

The key is ``together`` or ``apart``. On a workflow it applies to all actions, and on an action to that action and the
named ones. The value gives the strength, the actions, or both: ``must``, ``should``, ``hello, world``,
``must: hello, world``, a list of names, or a mapping from ``must`` and ``should`` to any of these. The default
strength is ``should``.

The parser also accepts the keys ``affinity`` and ``antiAffinity``, a strength in the key (``mustRunTogether``,
``preferredAffinity``), the strengths ``required`` and ``preferred``, any case, ``-`` and ``_``, and a ``prefix/``.
"""

import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass

from pipeline.records import Workflow, WorkflowAction

_IS_REQUIRED = {"must": True, "required": True, "require": True, "should": False, "preferred": False, "prefer": False}
_KEY = re.compile(
    r"(must|required|require|should|preferred|prefer)?(?:run|be)?(together|affinity|apart|antiaffinity)"
)
_VALUE = re.compile(
    r"\s*(?:(must|required|require|should|preferred|prefer)\b\s*:?)?\s*(.*)", re.IGNORECASE | re.DOTALL
)
_ALL_ACTIONS = ("", "all", "true", "yes")


@dataclass(frozen=True, slots=True)
class ActionGroup:
    """Actions of one workflow that are required or preferred to run on the same node, or `apart`.

    `source` says where the constraint comes from, for explanations.
    """

    apart: bool
    required: bool
    actions: tuple[str, ...]
    source: str


def find_action_groups(workflow: Workflow, action: WorkflowAction) -> tuple[ActionGroup, ...]:
    """Return the groups of actions that an action runs together with or apart from, required ones first.

    Without annotations, the actions of a native sequence prefer to run together.
    """
    all_actions = tuple(other.name for other in workflow.actions)
    groups: dict[tuple[bool, bool, tuple[str, ...]], ActionGroup] = {}

    def add(apart: bool, required: bool, actions: tuple[str, ...], source: str) -> None:
        members = tuple(sorted(set(actions)))
        if action.name in members and len(members) > 1:
            groups.setdefault((apart, required, members), ActionGroup(apart, required, members, source))

    for apart, required, names in _parse_annotations(workflow.annotations):
        add(apart, required, names or all_actions, f"specified by workflow {workflow.name}")
    for other in workflow.actions:
        for apart, required, names in _parse_annotations(other.annotations):
            named = (other.name, *names) if names else all_actions
            if apart and names and other.name != action.name:
                named = (other.name, action.name) if action.name in names else ()
            add(apart, required, named, f"specified by action {other.name} of workflow {workflow.name}")
    if not groups and workflow.native and "sequence" in (workflow.execution or "sequence").lower():
        add(False, False, all_actions, f"workflow {workflow.name} is a native sequence")
    return tuple(sorted(groups.values(), key=lambda group: not group.required))


def _parse_annotations(annotations: Mapping[str, object]) -> Iterator[tuple[bool, bool, tuple[str, ...]]]:
    """Yield (apart, required, action names) for each annotation. No names means all actions."""
    for key, value in annotations.items():
        normalized = re.sub(r"[^a-z]", "", key.rpartition("/")[2].lower())
        matched = _KEY.fullmatch(normalized)
        if matched:
            for required, names in _parse_value(value, _IS_REQUIRED.get(matched[1] or "", False)):
                yield matched[2] in ("apart", "antiaffinity"), required, names


def _parse_value(value: object, required: bool) -> Iterator[tuple[bool, tuple[str, ...]]]:
    if isinstance(value, Mapping):
        for strength, actions in value.items():
            if str(strength).lower() in _IS_REQUIRED:
                yield from _parse_value(actions, _IS_REQUIRED[str(strength).lower()])
    elif isinstance(value, (list, tuple)):
        if any(isinstance(item, (list, tuple)) for item in value):
            for item in value:
                yield from _parse_value(item, required)
        else:
            yield required, tuple(str(item) for item in value)
    elif value is True:
        yield required, ()
    elif isinstance(value, str) and value.strip().lower() not in ("false", "no"):
        for part in value.split(";"):
            matched = _VALUE.fullmatch(part)
            strength, names = (matched[1], matched[2]) if matched else (None, part)
            is_required = _IS_REQUIRED[strength.lower()] if strength else required
            actions = (
                () if names.strip().lower() in _ALL_ACTIONS else tuple(filter(None, map(str.strip, names.split(","))))
            )
            yield is_required, actions
