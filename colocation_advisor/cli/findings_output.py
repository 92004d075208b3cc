"""The options and the output that ``scan`` and ``findings`` share."""

from enum import StrEnum
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from colocation_advisor.cli.common import EXIT_OK, EXIT_PARTIAL, report, validate_time_option, warn
from colocation_advisor.cli.output import Format, render_document, render_rows
from pipeline.errors import BadInput

if TYPE_CHECKING:
    from colocation_advisor.scanner.result import ScanResult
    from featurestore.records.findings import Findings


class FindingsFormat(StrEnum):
    """The values of ``--output``."""

    table = "table"
    json = "json"
    yaml = "yaml"
    csv = "csv"
    markdown = "markdown"


_HEADING = "Output"
SCOPE_HEADING = "What to report on"


def _time_option(name: str, description: str) -> Any:
    return typer.Option(
        name, metavar="TIME", callback=validate_time_option, help=description, rich_help_panel=SCOPE_HEADING
    )


Since = Annotated[str | None, _time_option("--since", "start in UTC: 14:00, '2026-05-01 14:00', or an age like 1h")]
Until = Annotated[str | None, _time_option("--until", "end, in the same form or RFC 3339; default: now")]
Workload = Annotated[
    str | None,
    typer.Option(
        "--workload", metavar="NS/NAME", help="explain why this workload was slow", rich_help_panel=SCOPE_HEADING
    ),
]
Html = Annotated[
    Path | None,
    typer.Option("--html", metavar="FILE", help="write a self-contained report with plots", rich_help_panel=_HEADING),
]
Patches = Annotated[
    Path | None,
    typer.Option(
        "--patches",
        metavar="DIR",
        help="write the plan as Kustomize patches, and those that owners must review to DIR-for-owners",
        rich_help_panel=_HEADING,
    ),
]
Rows = Annotated[
    int | None,
    typer.Option(
        "--limit",
        min=1,
        help="rows in a table; default: up to 10, and all pairs with --verbose",
        rich_help_panel=_HEADING,
    ),
]
Verbose = Annotated[
    bool, typer.Option("--verbose", "-v", help="print the whole plan and the evidence", rich_help_panel=_HEADING)
]
FindingsOutput = Annotated[
    FindingsFormat, typer.Option("--output", "-o", help="output format", rich_help_panel=_HEADING)
]


def write_result(
    result: ScanResult,
    output: FindingsFormat,
    *,
    html: Path | None,
    patches: Path | None,
    limit: int | None,
    verbose: bool,
) -> int:
    """Write the requested files, print the findings, and return the exit code."""
    from colocation_advisor.scanner import output_files
    from diagnosis.findings.acceptance import list_annotation_errors

    # The files come first, because a reader such as `head` may close standard output.
    if html is not None:
        output_files.write_html(result.to_html(), html)
    messages, failure = ([], "") if patches is None else _write_patches(result.findings, patches)
    typer.echo(_render(result.findings, output, limit, verbose), nl=False)
    for problem in list_annotation_errors(result.findings).values():
        warn(problem)
    if output is FindingsFormat.csv:
        _warn_of_missing_data(result.findings)
    if html is not None:
        report(f"Wrote the report to {html}.")
    for message in messages:
        report(message)
    if failure:
        warn(failure)
    return EXIT_PARTIAL if failure else EXIT_OK


def _write_patches(findings: Findings, directory: Path) -> tuple[list[str], str]:
    """Return what to report, and why some patches could not be written, or "". The scan's result is not lost."""
    from colocation_advisor.scanner.output_files import locate_proposals, write_patches, write_proposals

    def count(files: list[Path]) -> str:
        return "1 patch" if len(files) == 1 else f"{len(files):,} patches"

    try:
        written = write_patches(findings, directory)
    except BadInput as error:
        return [], f"patches are missing: {error}"
    messages = [*written.notes, f"Wrote {count(written.files)} to {directory}."]
    for_owners = locate_proposals(directory)
    try:
        proposals = write_proposals(findings, for_owners)
    except BadInput as error:
        return messages, f"the patches for the culprits' owners are missing: {error}"
    if proposals:
        messages.append(f"Wrote {count(proposals)} to {for_owners}, for the culprits' owners to review.")
    return messages, ""


def _render(findings: Findings, output: FindingsFormat, limit: int | None, verbose: bool) -> str:
    from colocation_advisor.report.render.markdown import render_markdown
    from colocation_advisor.report.render.terminal import DEFAULT_LIMIT, render_details, render_summary
    from colocation_advisor.scanner.output_files import CSV_COLUMNS, list_csv_rows

    match output:
        case FindingsFormat.table if verbose:
            return render_details(findings, limit)
        case FindingsFormat.table:
            return render_summary(findings, limit)
        case FindingsFormat.markdown:
            return render_markdown(findings, limit or DEFAULT_LIMIT)
        case FindingsFormat.csv:
            return render_rows(CSV_COLUMNS, list_csv_rows(findings), Format.csv)
        case _:
            return render_document(findings, Format(output.value))


def _warn_of_missing_data(findings: Findings) -> None:
    from colocation_advisor.report.wording import list_limitations

    if findings.not_assessed:
        warn(f"{len(findings.not_assessed):,} of {findings.workloads:,} workloads were not checked; see -o json")
    if findings.coverage and findings.coverage.next_step:
        warn(findings.coverage.next_step)
    for note in list_limitations(findings):
        warn(note)
