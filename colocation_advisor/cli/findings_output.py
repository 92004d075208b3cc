"""The options and the output that ``scan`` and ``findings`` share."""

from enum import StrEnum
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from colocation_advisor.cli.common import EXIT_OK, EXIT_PARTIAL, report, validate_time_option, warn
from colocation_advisor.cli.output import Format, render_document, render_rows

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
        "--workload", metavar="NS/NAME", help="explain why this service was slow", rich_help_panel=SCOPE_HEADING
    ),
]
Html = Annotated[
    Path | None,
    typer.Option("--html", metavar="FILE", help="write a self-contained report with plots", rich_help_panel=_HEADING),
]
Patches = Annotated[
    Path | None,
    typer.Option("--patches", metavar="DIR", help="write the plan as Kustomize patches", rich_help_panel=_HEADING),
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
    result: "ScanResult",
    output: FindingsFormat,
    *,
    html: Path | None,
    patches: Path | None,
    limit: int | None,
    verbose: bool,
) -> int:
    """Write the requested files, print the findings, and return the exit code."""
    from colocation_advisor.scanner import output_files
    from featurestore.findings.acceptance import list_annotation_errors

    # The files come first, because a reader such as `head` may close standard output.
    if html is not None:
        output_files.write_report(result, html)
    written = None if patches is None else output_files.write_patches(result.findings.plan, patches)
    typer.echo(_render(result.findings, output, limit, verbose), nl=False)
    for problem in list_annotation_errors(result.findings).values():
        warn(problem)
    if output is FindingsFormat.csv:
        _warn_of_missing_data(result.findings)
    if html is not None:
        report(f"Wrote the report to {html}.")
    if written is None:
        return EXIT_OK
    noun = "patch" if len(written.files) == 1 else "patches"
    report(f"Wrote {len(written.files):,} {noun} to {patches}.")
    for problem in written.problems:
        warn(problem)
    return EXIT_PARTIAL if written.problems else EXIT_OK


def _render(findings: "Findings", output: FindingsFormat, limit: int | None, verbose: bool) -> str:
    from colocation_advisor.report.markdown import render_markdown
    from colocation_advisor.report.terminal import DEFAULT_LIMIT, render_details, render_summary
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


def _warn_of_missing_data(findings: "Findings") -> None:
    from colocation_advisor.report.wording import list_limitations

    if findings.not_assessed:
        warn(f"{len(findings.not_assessed):,} of {findings.workloads:,} workloads were not checked; see -o json")
    if findings.coverage and findings.coverage.next_step:
        warn(findings.coverage.next_step)
    for note in list_limitations(findings):
        warn(note)
