"""Write the files that a scan produces: the HTML report and the Kustomize patches."""

import hashlib
import os
import re
from pathlib import Path
from typing import Final, NamedTuple

import yaml

from featurestore.findings.ranking import Finding, format_change
from jobs.report.html import render_report
from jobs.report.wording import join_names
from jobs.runtime.json_conversion import escape_unprintable, to_jsonable
from jobs.scan.analysis import ScanResult
from pipeline.errors import BadInput
from pipeline.file_io import atomic_write
from rules.affinity.pod_terms import explain_missing_selector
from rules.gitops import build_workload_patch

#: The findings with these actions are resolved by a patch.
_PATCH_ACTIONS: Final = ("anti_affinity", "spread_replicas")
_MAX_STEM_LENGTH: Final = 160


class WrittenPatches(NamedTuple):
    """The patch files, and one message for each patch or term that is needed but could not be written."""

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
    write_html(render_report(result.findings, result.plots, result.source), path)


def write_html(document: str, path: Path) -> None:
    """Write a document atomically, following symbolic links. Raises `BadInput` if that fails."""
    _write(Path(os.path.realpath(path)), document)


def write_patches(result: ScanResult, directory: Path) -> WrittenPatches:
    """Write one Kustomize patch per victim, each atomically. Other files in the directory are left as they are.

    Raises:
        BadInput: If the directory or a file cannot be written.
    """
    by_victim: dict[str, list[Finding]] = {}
    for finding in result.findings.findings:
        if finding.action in _PATCH_ACTIONS:
            by_victim.setdefault(finding.victim, []).append(finding)
    try:
        directory.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise BadInput(f"{directory}: cannot be created: {error.strerror}") from None
    files: list[Path] = []
    problems: list[str] = []
    unselectable = {each.aggressor for group in by_victim.values() for each in group} - {
        workload for workload, selector in result.selectors.items() if selector
    }
    if any(result.selectors.values()):
        problems += map(explain_missing_selector, sorted(unselectable))
    elif unselectable:
        problems.append(
            f"no patch avoids {join_names(sorted(unselectable), 5)}: the label selector could not be read from the"
            " Kubernetes API; check --kubeconfig, --context and your permission to list workloads"
        )
    for victim, findings in by_victim.items():
        slowdowns = {each.aggressor: each.slowdown or 0.0 for each in findings if each.aggressor not in unselectable}
        if not slowdowns:
            continue
        patch = build_workload_patch(victim, slowdowns, result.selectors, n_nodes=result.nodes)
        problems += patch.notes
        if patch.document is not None:
            header = "".join(f"# {_describe(each)}\n" for each in findings if each.aggressor in patch.avoided)
            header += "# This patch replaces any preferred pod anti-affinity in the manifest.\n"
            files.append(directory / patch_file_name(victim))
            _write(files[-1], header + yaml.safe_dump(to_jsonable(patch.document), sort_keys=False))
    return WrittenPatches(files, problems)


def patch_file_name(workload: str) -> str:
    """Return a safe and distinct file name: ``shop/deployment/web`` becomes ``shop_deployment_web.yaml``."""
    if len(workload) <= _MAX_STEM_LENGTH and re.fullmatch(r"[a-z0-9][a-z0-9./-]*", workload):
        return f"{workload.replace('/', '_')}.yaml"
    stem = re.sub(r"[^a-z0-9]+", "_", workload.lower()).strip("_")[:_MAX_STEM_LENGTH]
    return f"{stem}+{hashlib.sha256(workload.encode()).hexdigest()[:12]}.yaml"


def _describe(finding: Finding) -> str:
    evidence = " (from CPU pressure, which is weaker evidence)" if finding.signal == "cpu_pressure" else ""
    text = f"{finding.aggressor} slows down {finding.victim} by {format_change(finding.slowdown)}{evidence}."
    return escape_unprintable(text)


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
