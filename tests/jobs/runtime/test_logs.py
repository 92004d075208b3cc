"""Tests for the logging configuration."""

import io
import json
import logging
import sys

import pytest
import structlog

from jobs.runtime import logs


def test_logs_follow_replaced_stderr(monkeypatch: pytest.MonkeyPatch) -> None:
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
    entry = json.loads(second.getvalue())
    assert (entry["event"], entry["count"], entry["level"]) == ("said", 1, "warning")


@pytest.mark.parametrize("form", ["json", "console"])
def test_tracebacks_omit_local_variables(form: str, monkeypatch: pytest.MonkeyPatch) -> None:
    output = io.StringIO()
    monkeypatch.setattr(output, "isatty", lambda: form == "console")
    monkeypatch.setattr(sys, "stderr", output)

    def failing(token: str) -> None:
        raise RuntimeError(f"no answer within {len(token)} s")

    try:
        logs.configure()
        for logger in (structlog.get_logger("ours"), logging.getLogger("theirs")):
            try:
                failing("".join(["se", "cret"]))
            except RuntimeError:
                logger.error("failed", exc_info=True)
    finally:
        structlog.reset_defaults()
    lines = output.getvalue()
    assert lines.count("no answer within 6 s") == 2
    assert "secret" not in lines
    assert all(json.loads(line) for line in lines.splitlines()) if form == "json" else "[error" in lines


@pytest.mark.parametrize("form", ["json", "console"])
def test_control_characters_are_escaped(form: str, monkeypatch: pytest.MonkeyPatch) -> None:
    output = io.StringIO()
    monkeypatch.setattr(output, "isatty", lambda: form == "console")
    monkeypatch.setattr(sys, "stderr", output)
    hostile = "a\x1b[31m\x9b1m\x7f"
    try:
        logs.configure()
        for logger in (structlog.get_logger("ours"), logging.getLogger("theirs")):
            logger.warning(f"of {hostile}")
            try:
                raise RuntimeError(hostile)
            except RuntimeError:
                logger.error("failed", exc_info=True)
        structlog.get_logger("ours").info("named", pod=hostile)
    finally:
        structlog.reset_defaults()
    assert output.getvalue().count("[31m") >= 5
    if form == "console":
        assert output.getvalue().replace("\n", "").isprintable()
    else:
        assert "\x1b" not in output.getvalue()
