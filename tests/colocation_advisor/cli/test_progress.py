"""Progress appears as a bar on a terminal and as lines elsewhere. Short tasks print nothing."""

import io
from collections.abc import Sequence

import pytest
from rich.console import Console
from rich.progress import Progress

from colocation_advisor.cli.common import track_progress


def _bar(*, terminal: bool) -> tuple[Progress, io.StringIO]:
    terminal_output = io.StringIO()
    return Progress(
        console=Console(file=terminal_output, force_terminal=terminal), disable=not terminal
    ), terminal_output


def _complete_at(bar: Progress, at: Sequence[float]) -> None:
    """Complete one item at each of these times, in seconds."""
    now = [0.0]
    update = track_progress(bar, "learning c1", "functions", lambda: now[0])
    for done, second in enumerate(at, 1):
        now[0] = second
        update(done, len(at))


def test_prints_a_line_every_30_seconds_without_terminal(
    capsys: pytest.CaptureFixture[str],
) -> None:
    bar, _ = _bar(terminal=False)
    _complete_at(bar, [1, 29, 31, 45, 60.9, 61, 100])
    assert capsys.readouterr().err.splitlines() == [
        "learning c1: 3 of 7 functions",
        "learning c1: 6 of 7 functions",
        "learning c1: 7 of 7 functions",
    ]


def test_prints_last_line_after_earlier_lines(capsys: pytest.CaptureFixture[str]) -> None:
    bar, _ = _bar(terminal=False)
    _complete_at(bar, [31, 32, 33])
    assert capsys.readouterr().err.splitlines() == ["learning c1: 1 of 3 functions", "learning c1: 3 of 3 functions"]


def test_short_task_prints_nothing(capsys: pytest.CaptureFixture[str]) -> None:
    bar, _ = _bar(terminal=False)
    _complete_at(bar, [1, 2, 3])
    assert capsys.readouterr() == ("", "")


def test_terminal_shows_bar_and_no_lines(capsys: pytest.CaptureFixture[str]) -> None:
    bar, terminal_output = _bar(terminal=True)
    with bar:
        _complete_at(bar, [40, 80])
    assert capsys.readouterr().err == ""
    assert "learning c1" in terminal_output.getvalue()
    assert "100%" in terminal_output.getvalue()
