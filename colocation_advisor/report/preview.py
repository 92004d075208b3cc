"""The preliminary problems that a long scan shows while it reads the older days."""

from typing import Final

from featurestore.records.findings import Findings
from pipeline.times import format_period

_MAX_PROBLEMS: Final = 5


def preview_problems(findings: Findings) -> list[str]:
    """Return the lines that list the worst problems. They name no fix, because more data can change a verdict."""
    if findings.since is None or findings.until is None:
        return []
    problems = [problem for problem in findings.problems if problem.is_current]
    lines = [f"Preliminary problems, from {format_period(findings.since, findings.until)}:"]
    lines += [
        f"  {problem.severity}: {problem.title} {problem.details}".rstrip() for problem in problems[:_MAX_PROBLEMS]
    ]
    if not problems:
        lines.append("  None found so far.")
    if len(problems) > _MAX_PROBLEMS:
        lines.append(f"  and {len(problems) - _MAX_PROBLEMS:,} more")
    return [*lines, "The older days can change this list. Ctrl-C stops the scan and keeps what it has read.", ""]
