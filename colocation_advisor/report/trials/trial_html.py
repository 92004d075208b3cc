"""Render trials as HTML: a fragment for the web UI, and the report of ``colocate trial status --html``."""

from collections.abc import Iterable, Iterator
from datetime import datetime
from xml.etree.ElementTree import Element

from colocation_advisor.report.render.html import build_table, render_document
from colocation_advisor.report.render.markup import element
from colocation_advisor.report.render.plots import render_gain_plot
from colocation_advisor.report.trials import trial_wording
from colocation_advisor.report.trials.trial_wording import TextTable
from featurestore.records.trials import Trial, TrialStatus
from jobs.trial.lifecycle import format_reset_command


def render_trial_report(statuses: Iterable[TrialStatus], now: datetime) -> str:
    """Render a complete HTML document about the trials. It has no scripts and makes no network requests."""
    content = render_trials(statuses, now, level=2)
    return render_document("Trial report", "Does the advice help?", content, "colocate trial status")


def render_trials(statuses: Iterable[TrialStatus], now: datetime, level: int) -> Element:
    """Render a card for each trial, with a heading of the given level."""
    cards = [
        element("article", "trial", *_card(status, now, level)) for status in trial_wording.sort_statuses(statuses)
    ]
    return element("div", "trials", *(cards or [element("p", "help", trial_wording.NO_TRIALS)]))


def _card(status: TrialStatus, now: datetime, level: int) -> Iterator[Element]:
    trial = status.trial
    result = status.result
    yield element(f"h{level}", "", trial_wording.format_title(trial))
    yield element("p", "quiet", trial_wording.describe_setup(trial))
    if trial.state == "halted":
        command = element("code", "", format_reset_command(trial))
        yield element("p", "halt", element("strong", "", "Halted. "), trial_wording.describe_halt(trial), command)
    yield element("p", f"verdict {result.verdict if result else 'none'}", trial_wording.describe_verdict(status))
    if reason := trial_wording.describe_reason(status):
        yield element("p", "", reason)
    if result is not None and result.history:
        yield render_gain_plot(result.history)
    facts = trial_wording.list_facts(status, now)
    yield element(
        "dl", "", *(element(tag, "", text) for fact in facts for tag, text in zip(("dt", "dd"), fact, strict=True))
    )
    if result is not None:
        tables = trial_wording.build_arm_table(trial, result), trial_wording.build_history_table(trial, result)
        yield element("div", "tables", *(_table(table, trial, level + 1) for table in tables if table.rows))


def _table(table: TextTable, trial: Trial, level: int) -> Element:
    headers = [table.headers[0], *(f"#{header}" for header in table.headers[1:])]
    return element(
        "div",
        "",
        element(f"h{level}", "", table.title),
        build_table(f"{trial_wording.format_title(trial)}: {table.title}", headers, table.rows),
        element("p", "quiet", table.note) if table.note else None,
    )
