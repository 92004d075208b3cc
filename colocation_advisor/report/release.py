"""Outline the check of a release: one verdict, a row for each workload, and details for those that need them."""

from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Final

from colocation_advisor.report.blocks import Block, Command, Item, Outline, Paragraph, Patch, Section, Table
from colocation_advisor.report.wording import build_shortener
from featurestore.records.risks import Answer, Outlook
from jobs.release_input import UncheckedObject
from pipeline.formats import count_noun, join_names
from pipeline.objects.workloads import omit_kind
from pipeline.workload_names import NAME_IN_TEXT
from pipeline.yaml_output import dump_yaml

_MAX_NAMES: Final = 5
_WORDS: Final = {True: "yes", False: "no", None: "unknown"}
#: The wording of each answer for one workload, and about several.
_PREDICATES: Final = {
    Answer.NO: ("does not fit", "do not fit"),
    Answer.RISKY: ("has a risk", "have a risk"),
    Answer.UNKNOWN: ("could not be fully checked",) * 2,
}


def find_verdict(outlooks: Sequence[Outlook], unchecked: Sequence[UncheckedObject]) -> Answer:
    """Return the worst answer. An input without a workload is yes, unless one of its objects was not checked."""
    if unchecked and not outlooks:
        return Answer.UNKNOWN
    return min((outlook.answer for outlook in outlooks), key=lambda answer: answer.rank, default=Answer.YES)


def outline_release(outlooks: Sequence[Outlook], unchecked: Sequence[UncheckedObject]) -> Outline:
    """Outline the report. Workloads with the same details share them, and each note appears once."""
    outlooks = sorted(outlooks, key=lambda outlook: outlook.answer.rank)
    rows = [_build_row(outlook) for outlook in outlooks]
    rows += [
        [f"{each.namespace}/{each.kind.lower()}/{each.name}", "not checked", "-", "-", "-"] for each in unchecked
    ]
    headers = ("Workload", "Answer", "Fits", "Safe", "Pods")
    sections = [Section("", [Table("Workloads", headers, rows, len(rows))])] if rows else []

    groups = defaultdict(list)
    for outlook in outlooks:
        if outlook.answer is not Answer.YES or outlook.advice:
            groups[outlook.answer, tuple(_outline_details(outlook))].append(outlook.workload)
    label_of_yes = "Change too" if any(outlook.risks for outlook in outlooks) else "Optional"
    for (answer, blocks), workloads in groups.items():
        label = label_of_yes if answer is Answer.YES else answer.capitalize()
        sections.append(Section(f"{label}: {_name_workloads(workloads, outlooks)}", blocks))
    if notes := list(_outline_notes(outlooks, unchecked)):
        sections.append(Section("Notes", notes))
    if any(outlook.patch for outlook in outlooks):
        hint = Paragraph("colocate recommend -o kustomize prints these changes as a patch.", is_quiet=True)
        sections.append(Section("", [hint]))
    return _shorten_names(Outline(_write_headline(outlooks, unchecked), sections))


def _shorten_names(outline: Outline) -> Outline:
    """Give the workloads their short names in the sentences and the table, but not in commands and patches."""
    blocks = [block for section in outline.sections for block in section.blocks]
    mentioned = [name for block in blocks if isinstance(block, Item) for name in NAME_IN_TEXT.findall(block.text)]
    # The title of a fix already has short names, which must not make the full ones ambiguous.
    texts = [name for name in mentioned if omit_kind(name) != name]
    texts += [row[0] for block in blocks if isinstance(block, Table) for row in block.rows]
    shorten = build_shortener(texts)

    def shorten_block(block: Block) -> Block:
        if isinstance(block, Item):
            return replace(block, text=shorten(block.text))
        if isinstance(block, Table):
            return replace(block, rows=[list(map(shorten, row)) for row in block.rows])
        return block

    sections = [Section(shorten(each.title), list(map(shorten_block, each.blocks))) for each in outline.sections]
    return Outline(shorten(outline.headline), sections)


def _write_headline(outlooks: Sequence[Outlook], unchecked: Sequence[UncheckedObject]) -> str:
    verdict = find_verdict(outlooks, unchecked)
    count = Counter(outlook.answer for outlook in outlooks)[verdict]
    if not outlooks:
        headline = "Unknown: the input has no workload." if unchecked else "The input has no workload to check."
    elif verdict is Answer.YES:
        headline = "Yes: the release fits, and no risk is known."
    elif verdict is Answer.UNKNOWN and all(outlook.fits for outlook in outlooks):
        headline = "Unknown: the release fits, but its safety was not checked."
    else:
        subject = f"{count:,} of {len(outlooks):,} workloads" if len(outlooks) > 1 else outlooks[0].workload
        headline = f"{verdict.capitalize()}: {subject} {_PREDICATES[verdict][count > 1]}."
    if unchecked:
        headline += f" Not checked: {count_noun(len(unchecked), 'object')}."
    return headline


def _build_row(outlook: Outlook) -> list[str]:
    pods = f"{outlook.placed:,} of {outlook.replicas:,}"
    return [outlook.workload, outlook.answer, _WORDS[outlook.fits], _WORDS[outlook.is_safe], pods]


def _outline_details(outlook: Outlook) -> Iterator[Block]:
    if outlook.answer is not Answer.YES:
        yield Item("Why", outlook.reason)
    yield from (Item("Risk", risk.text) for risk in outlook.risks if risk.text != outlook.reason)
    if outlook.advice:
        yield Item("Fix", outlook.advice)
    if outlook.patch:
        yield Patch(tuple(dump_yaml({"spec": outlook.patch["spec"]}).splitlines()))
    for change in outlook.action.changes if outlook.action else ():
        yield Command(change.command) if change.command else Item("Change", f"{change.target}: {change.summary}")


def _outline_notes(outlooks: Sequence[Outlook], unchecked: Sequence[UncheckedObject]) -> Iterator[Block]:
    reasons = {outlook.reason for outlook in outlooks}
    of_objects = [each.reason for each in unchecked]
    yield from (Item("", reason) for reason in of_objects if reason not in reasons)
    subjects = defaultdict(list)
    for outlook in outlooks:
        for note in (*outlook.unchecked, *outlook.notes):
            if note not in of_objects:
                subjects[note].append(outlook.workload)
    for note, workloads in subjects.items():
        if len(workloads) == len(outlooks):
            if note not in reasons:
                yield Item("", note)
        elif others := [each.workload for each in outlooks if each.workload in workloads and each.reason != note]:
            yield Item("", f"{_name_workloads(others, outlooks)}: {note}")


def _name_workloads(workloads: Sequence[str], outlooks: Sequence[Outlook]) -> str:
    return "all workloads" if len(workloads) == len(outlooks) > 1 else join_names(workloads, _MAX_NAMES)
