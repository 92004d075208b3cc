"""Logging follows standard error, whatever it was when logging was set up."""

import io
import json
import logging
import sys

import pytest
import structlog

from jobs.runtime import logs


def test_lines_go_to_the_standard_error_of_their_moment(monkeypatch: pytest.MonkeyPatch) -> None:
    first, second = io.StringIO(), io.StringIO()
    monkeypatch.setattr(sys, "stderr", first)
    try:
        logs.configure()
        log = structlog.get_logger("test")
        monkeypatch.setattr(sys, "stderr", second)
        first.close()
        log.warning("said", count=1)
    finally:
        structlog.reset_defaults()
    said = json.loads(second.getvalue())
    assert (said["event"], said["count"], said["level"]) == ("said", 1, "warning")


@pytest.mark.parametrize("form", ["json", "console"])
def test_an_error_is_told_without_what_its_frames_held(form: logs.LogFormat, monkeypatch: pytest.MonkeyPatch) -> None:
    said = io.StringIO()
    monkeypatch.setattr(sys, "stderr", said)

    def failing(token: str) -> None:
        raise RuntimeError(f"no answer within {len(token)} s")

    try:
        logs.configure(log_format=form)
        for each in (structlog.get_logger("ours"), logging.getLogger("theirs")):
            try:
                failing("".join(["se", "cret"]))
            except RuntimeError:
                each.error("failed", exc_info=True)
    finally:
        structlog.reset_defaults()
    lines = said.getvalue()
    assert lines.count("no answer within 6 s") == 2
    assert "secret" not in lines
    assert all(json.loads(line) for line in lines.splitlines()) if form == "json" else "[error" in lines


@pytest.mark.parametrize("form", ["json", "console"])
def test_names_that_a_terminal_would_obey_are_shown(form: logs.LogFormat, monkeypatch: pytest.MonkeyPatch) -> None:
    said = io.StringIO()
    monkeypatch.setattr(sys, "stderr", said)
    odd = "a\x1b[31m\x9b1m\x7f"
    try:
        logs.configure(log_format=form)
        for each in (structlog.get_logger("ours"), logging.getLogger("theirs")):
            each.warning(f"of {odd}")
            try:
                raise RuntimeError(odd)
            except RuntimeError:
                each.error("failed", exc_info=True)
        structlog.get_logger("ours").info("named", pod=odd)
    finally:
        structlog.reset_defaults()
    assert said.getvalue().count("[31m") >= 5
    if form == "console":
        assert said.getvalue().replace("\n", "").isprintable()
    else:
        assert "\x1b" not in said.getvalue()
