"""Write the files that a scan produces: the HTML report, the Kustomize patches and the rows of a CSV file."""

import hashlib
import os
import re
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from colocation_advisor.scanner.result import ScanResult
from featurestore.records.finding_parts import Action
from featurestore.records.findings import (
    Findings,
)
from featurestore.records.hourly_loss import EVENTS
from jobs.runtime.json_conversion import escape_unprintable, to_jsonable
from pipeline.errors import BadInput
from pipeline.file_io import atomic_write
from pipeline.yaml_output import dump_yaml
from rules.remedies.delivery.helm_values import merge_values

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


class WrittenPatches(NamedTuple):
    """The patch files, and one message for each change or noisy neighbour that has no patch."""

    files: list[Path]
    problems: list[str]


def check_destinations(report: Path | None, patches: Path | None) -> None:
    """Raise `BadInput` if the report or the patches cannot be written, so that a long scan is not wasted."""
    if report is not None:
        if report.exists() and not report.is_file():
            raise BadInput(f"--html: {report}: is not a regular file; name a file such as report.html")
        _check_directory("--html", Path(os.path.realpath(report)).parent)
    if patches is not None:
        _check_directory("--patches", next(path for path in (patches, *patches.absolute().parents) if path.exists()))


def write_report(result: ScanResult, path: Path) -> None:
    """Write the HTML report of a scan atomically. Raises `BadInput` if that fails."""
    write_html(result.to_html(), path)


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


def write_patches(plan: Sequence[Action], directory: Path) -> WrittenPatches:
    """Write each patch of a plan atomically, under the rank of its action. Other files are left as they are.

    Raises:
        BadInput: If the directory or a file cannot be written.
    """
    try:
        directory.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise BadInput(f"{directory}: cannot be created: {error.strerror}") from None
    written = WrittenPatches([], [])
    for action in plan:
        if action.findings and not action.changes:
            written.problems.append(f"action {action.rank} has no patch: {action.title}")
        written.files.extend(_write_values(action, directory))
        for change in action.changes:
            if change.patch is not None:
                header = _format_comments(action.title, action.reason)
                if change.helm:
                    header += "# This is a Kustomize patch. As a values file for Helm, it changes nothing.\n"
                written.files.append(directory / f"{action.rank}-{patch_file_name(change.target)}")
                _write(written.files[-1], header + dump_yaml(to_jsonable(change.patch)))
            elif action.kind != "drain_node":
                written.problems.append(f"action {action.rank} has no patch for {change.target}: {change.summary}")
    return written


def _write_values(action: Action, directory: Path) -> Iterator[Path]:
    """Write one file with the proven values of each release."""
    by_release: dict[str, object] = {}
    for change in action.changes:
        if (helm := change.helm) and helm.is_proven:
            by_release[helm.release] = merge_values(by_release.get(helm.release), helm.values)
    for release, values in by_release.items():
        path = directory / f"{action.rank}-values-{patch_file_name(release)}"
        header = _format_comments(action.title, f"Pass this file after the other values of {release}.")
        _write(path, header + dump_yaml(to_jsonable(values)))
        yield path


def _format_comments(*lines: str) -> str:
    """Return YAML comments without opening braces, because Helm evaluates template expressions in comments too."""
    comments = "".join(f"# {escape_unprintable(line)}\n" for line in lines)
    return comments.replace("{", r"\x7b")


def patch_file_name(workload: str) -> str:
    """Return a safe and distinct file name: ``shop/deployment/web`` becomes ``shop_deployment_web.yaml``."""
    if len(workload) <= _MAX_STEM_LENGTH and re.fullmatch(r"[a-z0-9][a-z0-9./-]*", workload):
        return f"{workload.replace('/', '_')}.yaml"
    stem = re.sub(r"[^a-z0-9]+", "_", workload.lower()).strip("_")[:_MAX_STEM_LENGTH]
    return f"{stem}+{hashlib.sha256(workload.encode()).hexdigest()[:12]}.yaml"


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
