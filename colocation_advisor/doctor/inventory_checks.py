"""The doctor's report of the inventory: what cannot be seen, and how to get it in this monitoring set-up."""

import re
from collections.abc import Iterator

from colocation_advisor.doctor.check_result import CheckResult, Verdict
from pipeline.monitoring.inventory import EXPORTERS, PRESSURE_ADVICE, Inventory


def check_inventory(cluster: str, inventory: Inventory) -> Iterator[CheckResult]:
    """Report the blind spots with their remedies, the exporters that were ignored, and what was read."""
    for exporter, namespace in inventory.ignored.items():
        message = f"{exporter} runs in the namespace {namespace}, which is not trusted, and was ignored"
        fix = (
            f"if it is yours, add --monitoring-namespace {namespace}, or list it in prometheus.monitoring_namespaces"
        )
        verdict: Verdict = "failed" if exporter in inventory.awaiting_trust else "warning"
        yield CheckResult(cluster, "prometheus", f"trust: {exporter}", verdict, message, fix)
    if inventory.remarks:
        yield CheckResult(cluster, "prometheus", "sources", "ok", " ".join(inventory.remarks))
    setup = f"Set-up: {inventory.setup or 'unknown'}"
    if not inventory.blind_spots:
        yield CheckResult(cluster, "prometheus", "inventory", "ok", f"no important metric is missing. {setup}")
        return
    spots = (f"{subject} (no {', '.join(metrics)})" for subject, metrics in inventory.blind_spots.items())
    message = f"cannot see {', '.join(spots)}. {setup}"
    snippet = "---\n".join(remedy.snippet for remedy in inventory.remedies if remedy.snippet)
    fix = ". ".join(_list_advice(inventory)) or "trust the ignored exporters"
    yield CheckResult(cluster, "prometheus", "inventory", "warning", message, fix, snippet)


def _list_advice(inventory: Inventory) -> Iterator[str]:
    remedies = inventory.remedies
    yield from (remedy.advice for remedy in remedies)
    uncovered = [name for name in inventory.needed if not any(re.fullmatch(each.covers, name) for each in remedies)]
    exporters = {EXPORTERS[name] for name in uncovered}
    if metrics := [name for name in inventory.missing if EXPORTERS[name] in exporters]:
        yield f"Let Prometheus scrape and keep these metrics: {', '.join(metrics)}"
    if inventory.lacks_pressure:
        yield PRESSURE_ADVICE
