"""Write the files that a scan produces: the HTML report, the Kustomize patches and the rows of a CSV file."""

import hashlib
import os
import re
import textwrap
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from colocation_advisor.scanner.checksum_comments import add_checksum, is_edited
from featurestore.records.actions import Action, ActionKind, Change
from featurestore.records.findings import (
    Findings,
)
from featurestore.records.hourly_loss import EVENTS
from jobs.runtime.json_conversion import escape_unprintable, to_jsonable
from pipeline.errors import BadInput
from pipeline.file_io import atomic_write, read_text
from pipeline.yaml_output import dump_yaml
from remedies.delivery.helm_values import merge_values

#: The columns of ``scan -o csv``. `action` is the title of the action that resolves a finding.
CSV_COLUMNS: Final = (
    "rank",
    "cause",
    "victim",
    "aggressor",
    "slowdown",
    "at_least",
    "low",
    "high",
    "probability",
    "baseline_latency_s",
    "slow_request_increase",
    "affected_share",
    "latency_cost_s_per_day",
    "last_met",
    "signal",
    "reason",
    "added_wait",
    "wait_s_per_day",
    "request_s",
    "wait_s",
    "resource",
    "remote_slowdown",
    "related",
    "node",
    "detail",
    "action",
    "measured_hours",
    "id",
    "kind",
    "state",
    "severity",
    *EVENTS,
)
_MAX_STEM_LENGTH: Final = 160
_COMMENT_WIDTH: Final = 116
#: The comments with which every patch file begins.
_PATCH_HEADER: Final = re.compile(r"(#.*\n)+# Managed by: .*\n(#.*\n)*# Fallback: ")
_NOT_HELM_VALUES: Final = "This is a Kustomize patch. As a values file for Helm, it changes nothing."


class WrittenPatches(NamedTuple):
    """The patch files, and one sentence for each action or change that has no patch."""

    files: list[Path]
    notes: list[str]


def check_destinations(report: Path | None, patches: Path | None) -> None:
    """Raise `BadInput` if the report or the patches cannot be written, so that a long scan is not wasted."""
    if report is not None:
        if report.exists() and not report.is_file():
            raise BadInput(f"--html: {report}: is not a regular file; name a file such as report.html")
        _check_directory("--html", Path(os.path.realpath(report)).parent)
    if patches is not None:
        _check_directory("--patches", next(path for path in (patches, *patches.absolute().parents) if path.exists()))


def write_html(document: str, path: Path) -> None:
    """Write a document atomically, following symbolic links. Raises `BadInput` if that fails."""
    _write(Path(os.path.realpath(path)), document)


def list_csv_rows(findings: Findings) -> Iterator[dict[str, object]]:
    """Yield the `CSV_COLUMNS` of each noisy neighbour and other cause. Those that a cause lacks are None."""
    titles = {name: action.title for action in reversed(findings.plan) for name in action.finding_ids}
    for finding in findings.all_causes:
        row: dict[str, object] = {name: getattr(finding, name, None) for name in CSV_COLUMNS}
        row |= {name: getattr(finding.harm, name) for name in EVENTS}
        yield row | {"action": titles.get(finding.id)}


def write_patches(findings: Findings, directory: Path) -> WrittenPatches:
    """Write each patch of the plan atomically, under the rank of its action. Other files are left as they are.

    Raises:
        BadInput: If the directory or a file cannot be written, or another file has the name of a patch.
    """
    _create_directory(directory)
    written = WrittenPatches([], [])
    for action in findings.plan:
        written.files.extend(_write_changes(findings, action, action.changes, directory))
        if not action.changes and not action.proposals:
            written.notes.append(f"Step {action.rank} is advice, and has no patch: {action.title}")
        for change in (*action.changes, *action.proposals):
            if change.patch is None and action.kind is not ActionKind.DRAIN_NODE:
                written.notes.append(f"Step {action.rank} has no patch for {change.target}: {change.summary}")
    return written


def locate_proposals(directory: Path) -> Path:
    """Return the directory for proposals. It is outside the plan's, so that applying all of that leaves them out."""
    if directory.name in ("", ".."):
        directory = directory.resolve()
    return directory.parent / f"{directory.name}-for-owners"


def write_proposals(findings: Findings, directory: Path) -> list[Path]:
    """Like `write_patches`, for the patches that the workloads' owners review. Without any, nothing is created."""
    files: list[Path] = []
    for action in findings.plan:
        if any(change.patch for change in action.proposals):
            _create_directory(directory)
            files += _write_changes(findings, action, action.proposals, directory)
    return files


def _write_changes(findings: Findings, action: Action, changes: Sequence[Change], directory: Path) -> Iterator[Path]:
    """Write one file with the proven values of each release, and one with each patch."""
    from colocation_advisor.report.patch_description import describe_changes  # It loads the whole planner.

    def write(name: str, described: Sequence[Change], usage: Sequence[str], content: object) -> Path:
        path = directory / f"{action.rank}-{name}"
        header = _format_comments([*describe_changes(findings, action, described), *usage])
        if os.path.lexists(path) and not _is_unchanged_patch(path):
            raise BadInput(f"{path}: exists, and is no patch of a scan or has been edited; move it away")
        _write(path, add_checksum(header, dump_yaml(to_jsonable(content))))
        return path

    values: dict[str, object] = {}
    managers: dict[str, str] = {}
    for change in changes:
        if (helm := change.helm) and helm.is_proven:
            values[helm.release] = merge_values(values.get(helm.release), helm.values)
            managers[helm.release] = change.manager
    for release, manager in managers.items():
        # The values include the change of an autoscaler, which has none of its own.
        members = [each for each in changes if each.manager == manager]
        members = [each for each in members if each.helm is None or each.helm.release == release]
        usage = ["", f"Pass this file after the other values of {release}."]
        yield write(f"values-{patch_file_name(release)}", members, usage, values[release])
    for change in changes:
        if change.patch is not None:
            usage = ["", _NOT_HELM_VALUES] if change.helm else []
            yield write(patch_file_name(change.target), [change], usage, change.patch)


def _is_unchanged_patch(path: Path) -> bool:
    if path.is_symlink() or not path.is_file():
        return False
    text = read_text(path)
    return _PATCH_HEADER.match(text) is not None and not is_edited(text)


def _format_comments(lines: Sequence[str]) -> str:
    """Return YAML comments without opening braces, because Helm evaluates template expressions in comments too."""
    comments = []
    for line in lines:
        text = escape_unprintable(line).replace("{", r"\x7b")
        parts = textwrap.wrap(
            text, _COMMENT_WIDTH, subsequent_indent="  ", break_long_words=False, break_on_hyphens=False
        )
        comments += [f"# {part}\n" for part in parts] or ["#\n"]
    return "".join(comments)


def patch_file_name(workload: str) -> str:
    """Return a safe and distinct file name: ``shop/deployment/web`` becomes ``shop_deployment_web.yaml``."""
    if len(workload) <= _MAX_STEM_LENGTH and re.fullmatch(r"[a-z0-9][a-z0-9./-]*", workload):
        return f"{workload.replace('/', '_')}.yaml"
    stem = re.sub(r"[^a-z0-9]+", "_", workload.lower()).strip("_")[:_MAX_STEM_LENGTH]
    return f"{stem}+{hashlib.sha256(workload.encode()).hexdigest()[:12]}.yaml"


def _create_directory(directory: Path) -> None:
    try:
        directory.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise BadInput(f"{directory}: cannot be created: {error.strerror}") from None


def _check_directory(option: str, directory: Path) -> None:
    if not directory.is_dir():
        raise BadInput(f"{option}: {directory}: no such directory")
    if not os.access(directory, os.W_OK | os.X_OK):
        raise BadInput(f"{option}: {directory}: no permission to write to this directory")


def _write(path: Path, text: str) -> None:
    try:
        with atomic_write(path) as file:
            file.write(text.encode())
    except OSError as error:
        raise BadInput(f"{path}: cannot be written: {error.strerror}") from None
