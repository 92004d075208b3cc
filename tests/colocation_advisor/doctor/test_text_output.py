"""The default output of `colocate doctor`."""

import pytest

from colocation_advisor.doctor.check_result import CheckResult
from colocation_advisor.doctor.text_output import render_findings


def test_failures_come_first_and_lines_fit_100_columns(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "200")
    findings = [
        CheckResult("east", "kubernetes", "reach", "ok", "version 1.34"),
        CheckResult("east", "learn", "verdict", "warning", "Can learn: a. Cannot learn: b.", "start it"),
        CheckResult("west", "prometheus", "reach", "failed", "refused " * 30, "check the address"),
    ]
    lines = render_findings(findings).splitlines()
    assert lines[0].startswith("failed   prometheus reach (cluster west): refused")
    assert "         Fix: check the address" in lines
    assert lines[-3:] == ["  Can learn: a.", "  Cannot learn: b.", "  Next step: start it."]
    assert max(map(len, lines)) <= 100
