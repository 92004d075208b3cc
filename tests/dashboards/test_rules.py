"""The Prometheus recording and alert rules pass promtool and use metrics that exist."""

import re
import subprocess
from pathlib import Path

import pytest
import yaml

from tools.docgen import metrics

RULES = Path(__file__).parents[2] / "dashboards" / "prometheus"
needs_promtool = pytest.mark.external("promtool")


def _promtool(*arguments: str) -> None:
    result = subprocess.run(["promtool", *arguments], cwd=RULES, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr


@needs_promtool
def test_rules_are_valid() -> None:
    _promtool("check", "rules", "--lint=all", "--lint-fatal", "rules.yaml")


@needs_promtool
def test_example_configuration_is_valid() -> None:
    _promtool("check", "config", "prometheus.yml")


@needs_promtool
def test_alerts_fire_when_expected() -> None:
    _promtool("test", "rules", "rules_test.yaml")


def test_every_alert_has_a_firing_and_a_quiet_case() -> None:
    groups = yaml.safe_load((RULES / "rules.yaml").read_text())["groups"]
    alerts = {rule["alert"] for group in groups for rule in group["rules"] if "alert" in rule}
    tested = yaml.safe_load((RULES / "rules_test.yaml").read_text())["tests"]
    cases = [case for test in tested for case in test.get("alert_rule_test", ())]
    quiet = {case["alertname"] for case in cases if not case["exp_alerts"]}
    firing = {case["alertname"] for case in cases if case["exp_alerts"]}
    assert quiet == alerts
    assert firing == alerts


def test_rules_use_only_exported_metrics() -> None:
    exported = {metrics.name(family) for family in metrics.families()}
    for metric in re.findall(r"\bcolocation_\w+", (RULES / "rules.yaml").read_text()):
        assert re.sub(r"_(bucket|count|sum)$", "", metric) in exported, metric


def test_every_selector_names_its_job_so_that_no_tenant_can_forge_it() -> None:
    groups = yaml.safe_load((RULES / "rules.yaml").read_text())["groups"]
    for rule in (rule for group in groups for rule in group["rules"]):
        queries = [rule["expr"], *(text for text in rule.get("annotations", {}).values() if "| query" in text)]
        assert re.findall(r"\b(?:colocation[_:][\w:]++|ALERTS)(?!\{job=)", " ".join(queries)) == []
