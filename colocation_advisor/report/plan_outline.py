"""Outline an action of the plan. It shows all of its changes, in order and after its warnings, or none of them."""

from collections.abc import Iterator, Mapping, Sequence
from enum import IntEnum, auto
from itertools import takewhile
from typing import Final

from msgspec.structs import replace

from colocation_advisor.report.blocks import Block, Command, Item, Patch, RiskItem, Section, Step, Table
from featurestore.records.actions import (
    DOING_NOTHING,
    NO_PATCH,
    Action,
    ActionKind,
    Change,
    ComparedOption,
    HelmValues,
)
from jobs.runtime.json_conversion import to_jsonable
from pipeline.formats import Names, count_noun, format_lost, format_share, join_names, join_workloads
from pipeline.yaml_output import dump_yaml
from remedies.delivery.helm_values import CPU_TARGET

EDITS_TITLE: Final = "What the fixes change"
_NO_MANIFEST: Final = (
    "The advisor has not read the manifest from the Kubernetes API, so make this change in your own manifest."
)
_MAX_RESTARTS: Final = 4
_MAX_MANAGERS: Final = 2
_MAX_VICTIMS: Final = 10
_MAX_OPTIONS: Final = 3
#: A scan of one day can lack its first and its last window.
_MIN_DAYS: Final = 0.95


class Detail(IntEnum):
    """How much of an action is shown. Each level adds to the one before it."""

    TITLE = auto()
    GAIN_AND_COST = auto()
    CHANGES = auto()
    REASON = auto()
    EVERYTHING = auto()


def outline_action(action: Action, names: Names, detail: Detail, days: float) -> Step:
    """Describe an action at one level of detail, in a report on some `days`."""
    blocks: list[Block] = []
    if detail >= Detail.REASON:
        blocks.append(_describe_reason(action))
    if detail >= Detail.GAIN_AND_COST:
        blocks += _describe_gain(action, names, detail, days)
        blocks += _describe_cost(action, names)
    if detail is Detail.EVERYTHING:
        blocks += _compare_options(action, days)
    if detail >= Detail.CHANGES:
        blocks += _describe_prerequisites(action)
        blocks += _describe_warnings(action)
        blocks += _describe_trial(action, names, detail)
        blocks += _describe_changes(action, names, detail)
    else:
        # The table of the changes can be applied by itself, so their risks must be shown or mentioned.
        shows_risks = detail is Detail.GAIN_AND_COST
        if shows_risks:
            blocks += _describe_risks(action)
        if shows_risks and not action.is_fix:  # The first note says why there is no change.
            blocks += [Item("Note", note) for note in action.notes[:1]]
        if action.changes and (shows_risks or action.risks):
            blocks.append(_refer_to_changes(action, hidden_risks=0 if shows_risks else len(action.risks)))
    if action.proposals and Detail.TITLE < detail < Detail.EVERYTHING:
        blocks.append(Item("How", "The whole report has the patch for the owner to review."))
    if detail is Detail.EVERYTHING:
        blocks += _describe_undo(action.changes)
        blocks += [Item("Rejected", reason) for reason in action.rejected]
    return Step(action.rank, action.title, blocks)


def outline_action_page(action: Action, names: Names, days: float) -> list[Section]:
    """Describe an action, beginning with its change and its risk. The sections after the first are collapsed.

    The commands form one block to copy, which stops at the first error.
    """
    pasted = list(takewhile(lambda change: change.command, action.changes))
    blocks: list[Block] = list(tabulate_edits([action], names, purposes={}))
    obstacles = _explain_missing_command(action)
    notes = [note for note in action.notes if note not in obstacles]
    blocks += [Item("Change", _summarize_change(change, names)) for change in pasted if not change.edits]
    blocks += _describe_cost(action, names)
    blocks += _describe_risks(action)
    if pasted:
        blocks.append(Patch([*(f"{change.command} &&" for change in pasted[:-1]), pasted[-1].command]))
    blocks += _describe_changes(replace(action, changes=action.changes[len(pasted) :]), names, Detail.EVERYTHING)
    blocks += [Item("No command", obstacle) for obstacle in obstacles]
    blocks.append(_describe_reason(action))
    blocks += _describe_gain(action, names, Detail.REASON, days)
    folded: dict[str, list[Block]] = {
        count_noun(len(notes), "note"): [Item("", note) for note in notes],
        "Compared options": list(_compare_options(action, days)),
        "Try it on one pod first": list(_describe_trial(action, names, Detail.EVERYTHING)),
        "Undo": list(_describe_undo(action.changes)),
        "Rejected options": [Item("", reason) for reason in action.rejected],
    }
    sections = [Section(title, content, is_collapsed=True) for title, content in folded.items() if content]
    return [Section("", blocks), *sections]


def _explain_missing_command(action: Action) -> list[str]:
    """Say why an action has nothing to copy, unless its changes say where to make them."""
    obstacles = [note for note in action.notes if note.startswith(NO_PATCH)]
    for change in (*action.changes, *action.proposals):
        needs_manifest = change.edits or action.kind is ActionKind.SEPARATE
        if needs_manifest and not (change.command or change.patch or change.manager):
            return [*obstacles, _NO_MANIFEST]
    return obstacles


def tabulate_edits(
    actions: Sequence[Action], names: Names, limit: int | None = None, purposes: Mapping[int, str] | None = None
) -> Iterator[Table]:
    """Yield a table of at most `limit` of the fields that some actions set, unless they set none.

    A page that shows no numbered plan passes `purposes`, which say by rank what each step is for.
    """
    rows = []
    for action in actions:
        label = str(action.rank) if purposes is None else purposes.get(action.rank, "-")
        rows += [
            (label, names.get(edit.workload, edit.workload), edit.field, edit.old, edit.new)
            for edit in action.list_edits()
        ]
    if rows:
        headers = ("Step" if purposes is None else "For", "Workload", "Field", "Old value", "New value")
        table = Table(EDITS_TITLE, headers, rows[:limit], len(rows))
        yield table if purposes is None else table.drop_empty_columns()


def _describe_reason(action: Action) -> Item:
    return Item("Why", f"{action.reason} {action.mechanism}".strip())


def _describe_warnings(action: Action) -> list[Item]:
    """The risks come last, so that they stand directly above the commands."""
    return [*(Item("Note", note) for note in action.notes), *_describe_risks(action)]


def _describe_risks(action: Action) -> list[Item]:
    return [RiskItem("Risk", risk) for risk in action.risks]


def _compare_options(action: Action, days: float) -> Iterator[Table]:
    rows = [
        (
            option.title.removesuffix("."),
            _format_gain_range(option, days),
            f"{option.nodes:,}",
            f"{option.reserved_cores:g}",
            f"{option.restarted_pods:,}",
            option.losers or "Not known",
        )
        for option in action.options[:_MAX_OPTIONS]
    ]
    if any(option != DOING_NOTHING for option in action.options[1:]):
        headers = ("Option", "Gain", "#Nodes you add", "#Reserved cores", "#Restarts", "Who loses")
        yield Table(f"Options: {action.title}", headers, rows, len(rows)).drop_empty_columns()


def _format_gain_range(option: ComparedOption, days: float) -> str:
    if option.gain_share is None:
        return "Not predicted"
    share = format_share(option.gain_share)
    if option.latency_gain:
        share += f" of the slowdown, {format_share(option.latency_gain)} of the latency"
    if option.gain_range_s_per_day is None:
        return share
    length, period = (1.0, "a day") if days >= _MIN_DAYS else (days, "in this period")
    low, high = (format_lost(seconds * length) for seconds in option.gain_range_s_per_day)
    return f"{share} ({low} to {high} {period})"


def _describe_prerequisites(action: Action) -> Iterator[Item]:
    if action.requires:
        noun = "step" if len(action.requires) == 1 else "steps"
        yield Item("First", f"Apply {noun} {', '.join(map(str, action.requires))}, on which this one depends.")


def format_gain(action: Action, days: float) -> str:
    """Say what an action is expected to remove, or return "". A short period says nothing about a whole day."""
    parts = []
    if action.gain_share is not None:
        parts.append(f"{format_share(action.gain_share)} of the slowdown")
    gains = {"delay over all requests": action.gain_s_per_day, "waiting over all pods": action.wait_gain_s_per_day}
    for measure, seconds in gains.items():
        if seconds and days >= _MIN_DAYS:
            parts.append(f"{format_lost(seconds)} a day of {measure}")
    return ", ".join(parts)


def _describe_gain(action: Action, names: Names, detail: Detail, days: float) -> Iterator[Item]:
    if gain := format_gain(action, days):
        text = f"Removes about {gain}."
        if action.options and (latency_gain := action.options[0].latency_gain):
            text += f" Averaged over all services and hours, latency falls by about {format_share(latency_gain)}."
        yield Item("Gain", text)
    elif action.gain_note and (action.is_fix or action.rank == 1):
        yield Item("Gain", action.gain_note)
    if action.findings and action.victims and detail is Detail.EVERYTHING:
        yield Item("For", f"{join_workloads(action.victims, names, _MAX_VICTIMS)}.")


def _describe_cost(action: Action, names: Names) -> Iterator[Item]:
    cost = action.cost
    if action.restarts:
        cost += f" Restarts {join_workloads(action.restarts, names, _MAX_RESTARTS)}."
    if cost:
        yield Item("Cost", cost.strip())


def _describe_trial(action: Action, names: Names, detail: Detail) -> Iterator[Block]:
    trial = action.try_first
    if trial is None:
        return
    if detail < Detail.REASON:
        yield Item("Try first", "The whole report shows how to resize one pod without a restart.")
        return
    yield Item("Try first", _summarize_change(trial, names))
    if trial.command:
        yield Command(trial.command)
    if detail is Detail.EVERYTHING:
        yield from _describe_undo([trial])
    else:
        yield Item("Then", "If that helps, make the change last:")


def _describe_changes(action: Action, names: Names, detail: Detail) -> Iterator[Block]:
    is_complete = detail is Detail.EVERYTHING
    changes = [*action.changes, *action.proposals] if is_complete else action.changes
    with_values = {change.manager for change in changes if change.helm}
    for change in changes:
        if is_complete or not change.command:
            yield Item("Change", _summarize_change(change, names))
        if change.command:
            yield Command(change.command)
        elif change.settings:
            yield Patch(change.settings)
        elif change.manifest:
            yield _format_yaml(change.manifest)
        elif change.helm:
            yield from _describe_values(change.helm)
        elif change.patch and is_complete and change.manager not in with_values:
            yield _format_yaml(change.patch)


def _describe_values(helm: HelmValues) -> Iterator[Block]:
    if helm.is_proven:
        yield Item("Values", "Proven with helm template. Pass them after the release's own values files:")
    else:
        yield Item("Values", "Unchecked: these are the conventional keys, and a chart ignores keys that it lacks.")
        if CPU_TARGET in dump_yaml(helm.values):
            yield Item("Note", "If the chart takes the request but ignores the target, the pods will scale out late.")
    yield _format_yaml(helm.values)
    if helm.check_command:
        yield Item("Check", "This finds the chart's own keys, and proves them with helm template:")
        yield Command(helm.check_command)


def _format_yaml(document: object) -> Patch:
    return Patch(dump_yaml(to_jsonable(document)).splitlines())


def _summarize_change(change: Change, names: Names) -> str:
    target = names.get(change.target, change.target)
    if change.manager.lower() not in change.summary.lower():
        target += f", in {change.manager}"
    return f"{target}: {change.summary}"


def _refer_to_changes(action: Action, hidden_risks: int) -> Item:
    risks = f", and {count_noun(hidden_risks, 'risk')} to read first" if hidden_risks else ""
    means = "commands" if any(change.command for change in action.changes) else "details"
    text = f"The whole report has the {means}{risks}."
    managers = {change.manager for change in action.changes if change.manager}
    if managers:
        text += f" This involves {join_names(sorted(managers), _MAX_MANAGERS)}."
    return Item("How", text)


def _describe_undo(changes: list[Change]) -> Iterator[Block]:
    """Yield the steps that revert the changes, the last change first."""
    steps = dict.fromkeys(change.undo for change in reversed(changes) if change.undo)
    follows_command = False
    for step in steps:
        is_command = step.startswith(("kubectl ", "KUBECONFIG=", "wsk "))
        if is_command and not follows_command:
            yield Item("Undo", "To revert, run:")
        yield Command(step, is_undo=True) if is_command else Item("Undo", step)
        follows_command = is_command
