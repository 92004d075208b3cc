"""Render the status of a trial as text for a terminal of at most 100 columns."""

from collections.abc import Iterator
from datetime import datetime

from colocation_advisor.report.trials import trial_wording
from colocation_advisor.report.trials.trial_wording import TextTable
from featurestore.records.trials import TrialStatus
from jobs.runtime.json_conversion import escape_unprintable
from jobs.runtime.text_wrapping import wrap_text
from jobs.trial.lifecycle import format_reset_command


def format_trial_status(status: TrialStatus, now: datetime) -> str:
    """Format a trial's verdict, gain, arms and cost, without a final newline.

    Args:
        status: The trial and its latest result.
        now: The current time, which decides whether the result is reported as old.
    """
    return "\n\n".join("\n".join(lines) for lines in _paragraphs(status, now))


def _paragraphs(status: TrialStatus, now: datetime) -> Iterator[list[str]]:
    trial = status.trial
    result = status.result
    yield [
        wrap_text(trial_wording.format_title(trial)),
        wrap_text(trial_wording.describe_setup(trial)),
    ]
    if trial.state == "halted":
        command = escape_unprintable(format_reset_command(trial))
        yield [wrap_text(trial_wording.describe_halt(trial), "HALTED  "), f"        {command}"]
    yield [
        wrap_text(text)
        for text in (trial_wording.describe_verdict(status), trial_wording.describe_reason(status))
        if text
    ]
    facts = dict(trial_wording.list_facts(status, now))
    width = max(map(len, facts))
    yield [wrap_text(text, f"  {label:<{width}}  ") for label, text in facts.items()]
    if result is not None:
        yield _format_table(trial_wording.build_arm_table(trial, result))
        if result.history:
            yield _format_table(trial_wording.build_history_table(trial, result))


def _format_table(table: TextTable) -> list[str]:
    rows = [table.headers, *table.rows]
    first, *widths = (max(map(len, column)) for column in zip(*rows, strict=True))
    lines = [
        "  " + "  ".join([name.ljust(first), *map(str.rjust, values, widths, strict=False)]) for name, *values in rows
    ]
    return [table.title, *lines, *([wrap_text(table.note, "  ")] if table.note else [])]
