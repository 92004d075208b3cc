"""Describe a patch of the plan like a pull request: the problem, the change, and what to know before merging."""

from collections.abc import Iterator, Sequence

from diagnosis.findings.ranking import shorten_names
from featurestore.records.actions import Action, ActionKind, Change
from featurestore.records.findings import Findings
from featurestore.records.problems import Problem
from pipeline.formats import Names, count_noun
from remedies.state import join_names


def describe_changes(findings: Findings, action: Action, changes: Sequence[Change]) -> list[str]:
    """Return the lines that describe a file with some of an action's changes. The first line is its title."""
    names = shorten_names(findings)
    edits = [edit for change in changes for edit in change.edits]
    workloads = list(dict.fromkeys(edit.workload for edit in edits))
    fields = join_names(edit.field for edit in edits)
    subject = join_names(names.get(name, name) for name in workloads)
    problems = _list_problems(findings, action, workloads)
    managers = join_names(change.manager for change in changes if change.manager)

    # A stored plan can lack the edits.
    lines = [f"{subject}: change the {fields}" if edits else action.title, ""]
    for problem in problems:
        further_victims = [names.get(name, name) for name in workloads if name in problem.victims[1:]]
        role = f" The victims include {join_names(further_victims)}." if further_victims else ""
        lines.append(f"Problem: {problem.title}{role} {problem.details}".rstrip())
    lines.append(f"Managed by: {managers or 'no application or release that the cluster names'}")
    for edit in edits:
        prefix = f"{names.get(edit.workload, edit.workload)}, " if len(workloads) > 1 else ""
        lines.append(f"Change: {prefix}{edit.field}: {edit.old} → {edit.new}")
    if restarts := [names.get(name, name) for name in workloads if name in action.restarts]:
        lines.append(f"Restarts: {join_names(restarts)}")
    lines.append(f"Fallback: {_describe_fallback(findings, action, problems)}")
    lines += _describe_order(findings, action, changes, names)
    lines.append("")
    lines += _describe_step(action, changes)
    return lines


def _list_problems(findings: Findings, action: Action, workloads: Sequence[str]) -> list[Problem]:
    """Return the problems that an action addresses. Of several, only those that involve the workloads."""
    problems = [each for each in findings.problems if not set(each.findings).isdisjoint(action.finding_ids)]
    involving = [each for each in problems if not {*each.victims, *each.culprits}.isdisjoint(workloads)]
    return involving or problems


def _describe_fallback(findings: Findings, action: Action, problems: Sequence[Problem]) -> str:
    """A change is a fallback if the first fix of each of its problems is up to the culprit's owner."""
    if action.kind is ActionKind.RESTRAIN:
        return "no. This is the first fix. It is for the culprit's owner to review, because it has a cost."
    if action.kind is ActionKind.RELAX_PROBE:
        return "no. It is for the workload's owner to review, and does not replace the fix for the slowdown."
    if action.proposals:
        return "no. This is the first fix. It is for the workload's owner to review, because of its restart."
    if any(each.is_recommended for each in action.alternatives):
        return "yes. The platform team has another fix, which is recommended."
    first_fixes = [findings.plan[problem.action] for problem in problems if problem.action is not None]
    if first_fixes and all(each.kind is ActionKind.RESTRAIN for each in first_fixes):
        steps = " ".join(f"Step {each.rank}: {each.title}" for each in first_fixes)
        return f"yes. It may not be needed if the culprit's owner makes the first fix. {steps}"
    return "no"


def _describe_order(findings: Findings, action: Action, changes: Sequence[Change], names: Names) -> Iterator[str]:
    """Yield the earlier steps and changes on which some changes depend."""
    fields = {(edit.workload, edit.field) for change in changes for edit in change.edits}
    for earlier in findings.plan:
        if earlier.rank in action.requires:
            shared = [edit.field for edit in earlier.list_edits() if (edit.workload, edit.field) in fields]
            repeats = f", whose change of the {join_names(shared)} this file includes" if shared else ""
            yield f"Apply after: step {earlier.rank}{repeats}"
    if action.changes and (position := action.changes.index(changes[0])):
        previous = action.changes[position - 1]
        yield f"Apply after: the change to {names.get(previous.target, previous.target)} in the same step"


def _describe_step(action: Action, changes: Sequence[Change]) -> Iterator[str]:
    """Yield the reason, the cost and the warnings. Those of an action with further changes are marked as such."""
    count = len(action.changes)
    if count > len(changes):
        yield f"This is a part of step {action.rank}, which has {count_noun(count, 'change')}. For the whole step:"
        why = action.mechanism  # The reason explains only the worst victim.
    else:
        yield f"This is step {action.rank} of the plan."
        why = f"{action.reason} {action.mechanism}".strip()
    if why:
        yield f"Why: {why}"
    if action.cost:
        yield f"Cost: {action.cost}"
    yield from (f"Risk: {risk}" for risk in action.risks)
    yield from (f"Note: {note}" for note in action.notes)
