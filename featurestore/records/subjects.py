"""Decide which functions and workloads are one subject, and find a subject by any of its names.

A *workload* owns pods, and a *function* is what runs in them. A *subject* has one row, page, class and list of
problems, under the name of its workload. A function without a known workload, such as an OpenWhisk action, is a
subject under its own name.

A function is *sole* if it is the only function of its workload, and no other workload runs it now. The two are then
the same thing. Any other function of a workload, such as a route or a task, is an *operation*.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from datetime import datetime
from typing import Final, NamedTuple

from pipeline.errors import BadInput
from pipeline.objects.workloads import KNATIVE_SERVICE_LABEL, omit_kind
from pipeline.workload_names import respell_name

#: The labels with which Knative and OpenFaaS mark the pods of a function.
PLATFORM_LABELS: Final = (KNATIVE_SERVICE_LABEL, "faas_function")


def has_platform_label(labels: Mapping[str, str]) -> bool:
    """Return whether Knative or OpenFaaS has marked a pod as a function's."""
    return any(key in labels for key in PLATFORM_LABELS)


class Tenure(NamedTuple):
    """The time in which a workload's pods ran a function. For runs in unknown pods, `workload` is the function."""

    function: str
    workload: str
    first_start: datetime
    last_end: datetime


class Membership(NamedTuple):
    """A row of the snapshot's table ``subjects``.

    Attributes:
        function: The function. It is empty if a platform has labelled the workload's pods, but no runs are known.
        workload: The subject that it belongs to.
        is_current: False if the function has moved on to another workload.
    """

    function: str
    workload: str
    is_current: bool = True


class Subjects:
    """The functions of one cluster's workloads. A name that is not listed is a subject of its own.

    Attributes:
        memberships: The rows from which it was built.
        sole: The workload of each sole function.
        operations: The other functions that belong to a workload. One may also be a subject, if some of its runs
            took place in other pods.
        owners: The subjects that have an entry.
        workloads: The `owners` that are no functions themselves.
    """

    def __init__(self, memberships: Iterable[Membership] = ()) -> None:
        self.memberships = sorted(memberships)
        self._functions = defaultdict[str, list[str]](list)
        self._owners = defaultdict[str, list[str]](list)
        self._current = defaultdict[str, list[str]](list)
        for function, workload, is_current in self.memberships:
            if function:
                self._functions[workload].append(function)
                self._owners[function].append(workload)
                if is_current:
                    self._current[function].append(workload)
        self.sole = {
            function: owners[0]
            for function, owners in self._current.items()
            if len(owners) == 1 and self._functions[owners[0]] == [function] and owners[0] != function
        }
        self.operations = frozenset(self._owners.keys() - self.sole.keys())
        self.owners = frozenset(membership.workload for membership in self.memberships)
        self.workloads = self.owners.difference(self._owners)

    def list_owners(self, function: str) -> Sequence[str]:
        """Return the subjects that a function's estimates count for, including a workload that it has left."""
        return self._owners.get(function) or (function,)

    def list_functions(self, subject: str) -> Sequence[str]:
        """Return the functions that a workload runs or ran, or nothing for any other subject."""
        return self._functions.get(subject, ())

    def list_operations(self, subject: str) -> list[str]:
        """Return the functions that are listed below a subject."""
        return [name for name in self.list_functions(subject) if name in self.operations and name != subject]

    def to_function(self, subject: str) -> str:
        """Return the name under which the model knows a subject: that of its only function, or else its own."""
        functions = self.list_functions(subject)
        return functions[0] if len(functions) == 1 else subject

    def list_matches(self, name: str, candidates: Collection[str]) -> list[str]:
        """Return the subjects that a name can mean, among the `candidates`.

        A subject's full name means only that subject. Otherwise, the name may be a function's, or lack the kind.
        """
        for spelling in (name, respell_name(name)):
            if spelling in candidates:
                return [spelling]
        matches = {owner for owner in self._current.get(name, ()) if owner in candidates}
        former = set(self._owners.get(name, ())) if matches else set()
        matches.update(other for other in candidates if other not in former and omit_kind(other) == name)
        return sorted(matches)

    def find(self, name: str, candidates: Collection[str]) -> str | None:
        """Apply `choose_match` to the result of `list_matches`."""
        return choose_match(name, self.list_matches(name, candidates))


def choose_match(name: str, matches: Sequence[str]) -> str | None:
    """Return the only subject that a name means, or None if there is none.

    Raises:
        BadInput: If there are several. The message lists them.
    """
    if len(matches) > 1:
        raise BadInput(f"the name {name!r} is ambiguous; use {' or '.join(matches)}")
    return matches[0] if matches else None


def decide_subjects(
    tenures: Iterable[Tenure],
    labelled: Iterable[str] = (),
    declared: Iterable[str] = (),
    workloads: Collection[str] = (),
) -> Subjects:
    """Assign functions to workloads.

    Args:
        tenures: Where the functions ran.
        labelled: The workloads whose pods have one of the `PLATFORM_LABELS`.
        declared: The names that have an imported profile, but neither runs nor OpenWhisk pods.
        workloads: The workloads that have or had pods.
    """
    by_function = defaultdict[str, list[Tenure]](list)
    linked = set[str]()
    for tenure in tenures:
        by_function[tenure.function].append(tenure)
        if tenure.workload != tenure.function:
            linked.update((tenure.function, tenure.workload))
    memberships = [
        Membership(function, tenure.workload, not any(_was_replaced(tenure, other) for other in own))
        for function, own in by_function.items()
        for tenure in own
        if function in linked
    ]
    assigned = {membership.workload for membership in memberships}
    for name, workload in _match_declared(declared, workloads):
        if workload not in assigned:
            memberships.append(Membership("" if name == workload else name, workload))
            assigned.add(workload)
    return Subjects([*memberships, *(Membership("", workload) for workload in set(labelled) - assigned)])


def _was_replaced(tenure: Tenure, other: Tenure) -> bool:
    """Return whether a workload began first, and no longer ran the function in the later half of another's time."""
    middle = other.first_start + (other.last_end - other.first_start) / 2
    return tenure.first_start < other.first_start and tenure.last_end < middle


def _match_declared(declared: Iterable[str], workloads: Collection[str]) -> Iterator[tuple[str, str]]:
    """Yield each name that means exactly one workload, with that workload."""
    by_short_name = defaultdict[str, list[str]](list)
    for workload in workloads:
        by_short_name[omit_kind(workload)].append(workload)
    for name in sorted(declared):
        matches = [name] if name in workloads else by_short_name[name]
        if len(matches) == 1:
            yield name, matches[0]


def map_imported_names(
    declared: Iterable[str], subjects: Subjects, workloads: Collection[str], used_names: Collection[str]
) -> dict[str, str]:
    """Return the model's name for each profile that was imported under the name of a workload with runs.

    `declared` and `workloads` are as in `decide_subjects`. The `used_names` of other profiles are not given again.
    """
    renamed: dict[str, str] = {}
    for name, workload in _match_declared(declared, {*workloads, *subjects.workloads}):
        function = subjects.to_function(workload)
        target = function if function in subjects.sole else workload
        if subjects.list_functions(workload) and target not in used_names and target not in renamed.values():
            renamed[name] = target
    return renamed
