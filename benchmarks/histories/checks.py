"""The rules that the outputs for any history must obey. Each yields a sentence for every violation."""

import csv
import math
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from datetime import datetime, timedelta
from pathlib import Path
from types import MappingProxyType
from typing import Final, NamedTuple

from benchmarks.histories.product import Document, Product, connect, use_api
from testbed.sketches.cluster import HOUR, MINUTE, Key, PlantedHarm, SketchedCluster, to_time
from testbed.sketches.generator import HOURS, SERVICES, TENANT, History, build_state, play_history
from testbed.sketches.incident_nodes import drop_period

#: The field that counts each kind of disruption.
_COUNTS: Final = {"oom_kill": "kills", "eviction": "evictions"}
_COLUMNS: Final = ("id", "victim", "aggressor", "resource", "state", "severity")
_SEVERITIES: Final = ("info", "warning", "critical")
_STATUS: Final = ("state", "severity", "is_background", "needs_action", "may_alert")
#: The last assessment runs at most this long after the end of the reported data.
_LAG: Final = timedelta(minutes=10)
#: The reported loss may differ from the planted one by this share.
LOSS_TOLERANCE: Final = 0.15


class Truth(NamedTuple):
    """All planted harm, the findings that are fixed, and each service's lost time and observable errors."""

    harms: Sequence[PlantedHarm]
    fixed: set[Key]
    lost_s: Mapping[str, float]
    errors: Mapping[str, float]


class Outputs(NamedTuple):
    """What the product said.

    Attributes:
        reports: The JSON of the ``scan`` and of the ``service``.
        tables: The rows of the service's findings in other formats.
        exported_states: The number of findings in each state, from the service's metrics.
        loss: The rows of the view ``hourly_loss``.
        untrained: The service's findings after the last collection, before the training on the same data.
        collected: The whole JSON at that time.
        variants: For each variation of the history, the service's JSON without it and with it.
        accepted: The victim, culprit and kind that the variation ``acceptance`` accepts.
    """

    reports: Mapping[str, Document]
    tables: Mapping[str, Sequence[Document]]
    exported_states: Counter[str]
    loss: Sequence[Document]
    untrained: Sequence[Document] = ()
    collected: Document = {}  # noqa: RUF012
    variants: Mapping[str, tuple[Document, Document]] = MappingProxyType({})
    accepted: Key | None = None


def observe(history: History, home: Path, *, real_prometheus: bool = False) -> tuple[Truth, Outputs]:
    """Pass a history to a scan, and to a service that collects it in two parts and then learns."""
    cluster = play_history(history)
    with _collect(history, cluster, home, real_prometheus=real_prometheus) as product:
        untrained = product.read_published()
        collected = product.read_findings()
        product.learn(cluster.n_steps)
        reports = {"scan": product.scan(0, cluster.n_steps).parse(), "service": product.read_findings()}
    lines = product.run("findings", "-o", "csv").stdout.splitlines()
    tables = {"CSV": list(csv.DictReader(lines)), "SQL": product.query("FROM findings")}
    outputs = Outputs(reports, tables, product.count_exported_states(), product.query("FROM hourly_loss"), untrained)
    outputs = _accept_one(history, product, outputs._replace(collected=collected))
    unseen = [] if history.is_refilled else list(history.gap)
    errors = {service: counts.sum() - counts[unseen].sum() for service, counts in cluster.errors.items()}
    return Truth(cluster.harms, history.fixed, cluster.lost_s, errors), outputs


def add_variants(history: History, home: Path, outputs: Outputs) -> Outputs:
    """Collect the same history with a foreign tenant, and with more harm."""
    varied = {"tenant": replace(history, has_tenant=True)}
    if history.repeatable:
        varied["more harm"] = replace(history, has_more_harm=True)
    variants = dict(outputs.variants)
    for name, variant in varied.items():
        (home / name).mkdir()
        with _collect(variant, play_history(variant), home / name) as product:
            variants[name] = outputs.collected, product.read_findings()
    return outputs._replace(variants=variants)


@contextmanager
def _collect(
    history: History, cluster: SketchedCluster, home: Path, *, real_prometheus: bool = False
) -> Iterator[Product]:
    """Yield the service after its two collections. It has the API if only that shows a change."""
    complete = cluster.export()
    with_gap = drop_period(complete, to_time(history.gap.start).timestamp(), to_time(history.gap.stop).timestamp())
    has_api = any(story.by_threads for story in history.stories)
    first, last = (build_state(history, step) if has_api else None for step in (5 * HOUR, cluster.n_steps))
    with connect(home, with_gap, real_prometheus=real_prometheus) as product, use_api(first):
        product.collect(5 * HOUR)
    series = complete if history.is_refilled else with_gap
    with connect(home, series, real_prometheus=real_prometheus) as product, use_api(last):
        product.collect(cluster.n_steps)
        yield product


def _accept_one(history: History, product: Product, outputs: Outputs) -> Outputs:
    """Assess the history with the API, before and after one finding is accepted."""
    end = HOURS * HOUR

    def assess(annotations: Mapping[str, str]) -> Document:
        with use_api(build_state(history, end, annotations)):
            product.assess(end)
        return product.read_findings()

    before = assess({})
    if not before["acceptances"]:
        return outputs
    chosen = before["acceptances"][history.seed % len(before["acceptances"])]
    after = assess({chosen["victim"]: f"{chosen['id']}=2999-01-01"})
    accepted = Key(chosen["victim"], chosen["aggressor"], chosen["kind"])
    return outputs._replace(variants={**outputs.variants, "acceptance": (before, after)}, accepted=accepted)


def index_findings(report: Document) -> dict[Key, Document]:
    """Return the findings of a report by their keys."""
    return {Key(each["victim"], each["aggressor"], each["kind"]): each for each in report["findings"]}


def list_workloads(entries: Iterable[Document]) -> list[str]:
    """Return the names of an incident's culprits, suspects or victims."""
    return [entry["workload"] for entry in entries]


def check_planted_truth(truth: Truth, outputs: Outputs) -> Iterator[str]:
    """Every kill and eviction has its culprit, no bystander is accused, and a tested fix is ``fixed``."""
    guilty = {harm.key for harm in truth.harms}
    for source, report in outputs.reports.items():
        findings = index_findings(report)
        for harm in truth.harms:
            if harm.harm in _COUNTS and not any(_explains(incident, harm) for incident in report["incidents"]):
                yield f"{source}: no incident explains {harm}"
        accused = set(findings).union(*map(_list_accusations, report["incidents"]))
        for key in sorted(accused - guilty):
            yield f"{source}: {key} is a false accusation"
        for key in sorted(truth.fixed):
            state = findings[key]["state"] if key in findings else "missing"
            if state != "fixed":
                yield f"{source}: {key} has a tested fix, but is {state}"


def check_no_false_fix(truth: Truth, outputs: Outputs) -> Iterator[str]:
    """Nothing is ``fixed`` after a relapse, by luck, or before the load has returned."""
    for source, report in outputs.reports.items():
        for key, finding in index_findings(report).items():
            if finding["state"] == "fixed" and key not in truth.fixed:
                yield f"{source}: {key} is called fixed"


def check_culprits_are_findings(truth: Truth, outputs: Outputs) -> Iterator[str]:
    """Every culprit has a finding that lists the incident, and no finding is also cleared."""
    for source, report in outputs.reports.items():
        findings = index_findings(report)
        for incident in report["incidents"]:
            for key in _list_accusations(incident):
                if key not in findings or incident["id"] not in findings[key]["incidents"]:
                    yield f"{source}: no finding {key} lists the incident of {incident['start']}"
        groups = [group for group in report["neighbours"] if group["verdict"] == "cleared"]
        cleared = {(group["victim"], workload) for group in groups for workload in group["workloads"]}
        for key in findings:
            if (key.victim, key.aggressor) in cleared:
                yield f"{source}: {key} is also cleared"


def check_loss_adds_up(truth: Truth, outputs: Outputs) -> Iterator[str]:
    """A victim's causes add up to its loss, and each kill and eviction counts once."""
    for victim in SERVICES:
        rows = [row for row in outputs.loss if row["victim"] == victim]
        planted_s = truth.lost_s.get(victim, 0.0)
        if _add_up(rows, "request_s") < (1 - LOSS_TOLERANCE) * planted_s:
            yield f"hourly_loss: {victim} lost {planted_s:.0f} s, not only {_add_up(rows, 'request_s'):.0f} s"
        accounts = {"hourly_loss": rows}
        for source, report in outputs.reports.items():
            causes = report["findings"] + report["other_causes"]
            accounts[source] = [cause["harm"] for cause in causes if cause.get("victim") == victim]
        planted = Counter(harm.harm for harm in truth.harms if harm.key.victim == victim)
        errors = truth.errors.get(victim, 0.0)
        for source, account in accounts.items():
            if _add_up(account, "request_s") > (1 + LOSS_TOLERANCE) * planted_s:
                yield f"{source}: {victim} lost {planted_s:.0f} s, not {_add_up(account, 'request_s'):.0f} s"
            if abs(_add_up(account, "errors") - errors) > LOSS_TOLERANCE * errors:
                yield f"{source}: {victim} had {errors:.0f} errors, not {_add_up(account, 'errors'):.0f}"
            for harm, field in _COUNTS.items():
                if not math.isclose(_add_up(account, field), planted[harm]):
                    yield f"{source}: {victim} had {planted[harm]} {field}, not {_add_up(account, field):g}"


def check_plan_answers_findings(truth: Truth, outputs: Outputs) -> Iterator[str]:
    """Every active finding has an obstacle or an action for its problem, and every action has a cause."""
    for source, report in outputs.reports.items():
        answered = {each for action in report["plan"] for each in action["finding_ids"]}
        for problem in report["problems"]:
            if not answered.isdisjoint(problem["findings"]):
                answered.update(problem["findings"])
        for key, finding in index_findings(report).items():
            if finding["state"] == "active" and finding["id"] not in answered and not finding["obstacle"]:
                yield f"{source}: {key} has neither an action nor an obstacle"
        listed = {cause["id"] for cause in report["findings"] + report["other_causes"]}
        for action in report["plan"]:
            if not action["finding_ids"] or not listed.issuperset(action["finding_ids"]):
                yield f"{source}: the report lacks a cause of the action {action['title']!r}"


def check_outputs_agree(truth: Truth, outputs: Outputs) -> Iterator[str]:
    """The scan and the service give the same findings and states, and all formats give the same list."""
    published = outputs.reports["service"]["findings"]
    expected = _count_rows(published)
    for source, rows in {"scan": outputs.reports["scan"]["findings"], **outputs.tables}.items():
        actual = _count_rows(rows)
        if actual != expected:
            yield f"{source} has {list(actual - expected)} where the service's JSON has {list(expected - actual)}"
    states = Counter(finding["state"] for finding in published)
    if outputs.exported_states != states:
        yield f"the metrics count {dict(outputs.exported_states)}, and the service's JSON {dict(states)}"


def check_training_reopens_nothing(truth: Truth, outputs: Outputs) -> Iterator[str]:
    """A training without new data drops no finding, withdraws no proof, and fires no alert again."""
    trained = index_findings(outputs.reports["service"])
    for key, before in index_findings({"findings": outputs.untrained}).items():
        after = trained.get(key)
        if after is None:
            yield f"{key} vanishes"
        elif before["receipt"] and not after["receipt"]:
            yield f"{key} was {before['state']}, and is {after['state']}"
        elif after["may_alert"] and not before["may_alert"]:
            yield f"{key} alerts again"


def check_alerts_follow_problems(truth: Truth, outputs: Outputs) -> Iterator[str]:
    """Every alert has a listed problem with the same culprit, and recent harm that was felt has one."""
    report = outputs.reports["service"]
    now = datetime.fromisoformat(report["until"])
    problems = {problem["id"]: problem for problem in report["problems"] if problem["is_current"]}
    alerts = [
        each
        for each in report["alerts"]
        if not each["ends_at"] or datetime.fromisoformat(each["ends_at"]) > now + _LAG
    ]
    for alert in alerts:
        if alert["problem"] not in problems or "".join(problems[alert["problem"]]["culprits"]) != alert["aggressor"]:
            yield f"the alert {alert['summary']!r} has no problem with the culprit {alert['aggressor']!r}"
    alerted = Counter((alert["namespace"], alert["aggressor"], alert["kind"]) for alert in alerts)
    recent = [harm for harm in truth.harms if now - to_time(harm.step) < timedelta(minutes=30) - _LAG]
    disrupted = {harm.key for harm in recent if harm.harm not in ("latency", "waiting")}
    for key, finding in index_findings(report).items():
        count = alerted[key.victim.partition("/")[0], key.aggressor, key.kind]
        last_hour = [
            harm for harm in truth.harms if harm.key == key and now - to_time(harm.step) < timedelta(hours=1)
        ]
        # One of at most three replicas takes twice as long, so 50 minutes of an hour are an impact above 25 %.
        was_felt = sum(harm.length for harm in last_hour) >= 50 * MINUTE
        if finding["state"] == "active" and (was_felt or key in disrupted) and count != 1:
            yield f"{key} has {count} alerts"


def check_callers_follow_origins(truth: Truth, outputs: Outputs) -> Iterator[str]:
    """Inherited delay is fixed if its origin is, and only then."""
    for source, report in outputs.reports.items():
        causes = _index_causes(report)
        for cause in causes.values():
            origin = causes.get(cause.get("linked_id", ""))
            if origin and (origin["state"] == "fixed") != (cause["state"] == "fixed"):
                yield f"{source}: {cause['victim']} is {cause['state']}, and its origin {origin['state']}"


def check_more_harm_lowers_nothing(truth: Truth, outputs: Outputs) -> Iterator[str]:
    """More harm never lowers a severity, ends an alert, or takes away the need for a fix."""
    for before, after in filter(None, [outputs.variants.get("more harm")]):
        later = index_findings(after)
        for key, old in index_findings(before).items():
            new = later.get(key, {"severity": "info", "needs_action": False})
            if _SEVERITIES.index(new["severity"]) < _SEVERITIES.index(old["severity"]):
                yield f"{key} falls from {old['severity']} to {new['severity']}"
            if old["needs_action"] and not new["needs_action"]:
                yield f"{key} no longer needs a fix"
        for alert in sorted(_list_firing(before) - _list_firing(after)):
            yield f"the alert {alert} no longer fires"


def check_tenant_changes_nothing(truth: Truth, outputs: Outputs) -> Iterator[str]:
    """A foreign tenant changes no status or alert of ours."""
    for reports in filter(None, [outputs.variants.get("tenant")]):
        yield from _compare_statuses(*reports)
        before, after = ({each for each in _list_firing(report) if each[0] != "other"} for report in reports)
        if before != after:
            yield f"the alerts {sorted(before ^ after)} differ"


def check_acceptance_stays_local(truth: Truth, outputs: Outputs) -> Iterator[str]:
    """An acceptance changes no status, and ends no alert about another culprit or resource."""
    for before, after in filter(None, [outputs.variants.get("acceptance")]):
        assert outputs.accepted
        yield from _compare_statuses(before, after)
        victim, culprit, kind = outputs.accepted
        for alert in _list_firing(before) ^ _list_firing(after):
            if alert != (victim.partition("/")[0], culprit, kind):
                yield f"accepting {outputs.accepted} changes the alert {alert}"
        if sum(each["until"] is not None for each in after["acceptances"]) != 1:
            yield f"accepting {outputs.accepted} does not accept exactly that"


def _index_causes(report: Document) -> dict[str, Document]:
    return {cause["id"]: cause for cause in report["findings"] + report["other_causes"]}


def _compare_statuses(before: Document, after: Document) -> Iterator[str]:
    old, new = map(_index_causes, (before, after))
    for name in sorted(old.keys() | new.keys()):
        cause = old.get(name) or new[name]
        statuses = [[each.get(name, {}).get(field) for field in _STATUS] for each in (old, new)]
        if cause["victim"] != TENANT and statuses[0] != statuses[1]:
            yield f"{cause['cause']} of {cause['victim']} changes from {statuses[0]} to {statuses[1]}"


def _list_firing(report: Document) -> set[tuple[str, str, str]]:
    """Return the namespace, the culprit and the kind of each alert that fires after the last assessment."""
    later = datetime.fromisoformat(report["until"]) + timedelta(minutes=2)
    firing = [
        each for each in report["alerts"] if not each["ends_at"] or datetime.fromisoformat(each["ends_at"]) > later
    ]
    return {(each["namespace"], each["aggressor"], each["kind"]) for each in firing}


RULES: Final = (
    check_alerts_follow_problems,
    check_planted_truth,
    check_no_false_fix,
    check_culprits_are_findings,
    check_loss_adds_up,
    check_plan_answers_findings,
    check_outputs_agree,
    check_training_reopens_nothing,
    check_callers_follow_origins,
    check_more_harm_lowers_nothing,
    check_tenant_changes_nothing,
    check_acceptance_stays_local,
)


def find_violations(truth: Truth, outputs: Outputs) -> dict[str, list[str]]:
    """Return the violations of each broken rule, by its name."""
    violations = {rule.__name__: list(rule(truth, outputs)) for rule in RULES}
    return {name: sentences for name, sentences in violations.items() if sentences}


def _list_accusations(incident: Document) -> list[Key]:
    kind = "compute" if incident["resource"] in ("cpu", "disk") else incident["resource"]
    culprits = list_workloads(incident["culprits"])
    victims = list_workloads(incident["victims"])
    return [Key(victim, culprit, kind) for victim in victims for culprit in culprits if victim != culprit]


def _explains(incident: Document, harm: PlantedHarm) -> bool:
    if incident["node"] != harm.node or harm.key not in _list_accusations(incident):
        return False
    [victim] = [each for each in incident["victims"] if each["workload"] == harm.key.victim]
    times = [datetime.fromisoformat(each["at"]) for each in victim["disruptions"] if each["harm"] == harm.harm]
    return any(abs(at - to_time(harm.step)) <= timedelta(minutes=1) for at in times)


def _add_up(rows: Iterable[Document], field: str) -> float:
    return math.fsum(row[field] or 0 for row in rows)


def _count_rows(rows: Iterable[Document]) -> Counter[tuple[str, ...]]:
    """Count the rows that have an aggressor. A table may also list the other causes."""
    return Counter(tuple(row[column] or "" for column in _COLUMNS) for row in rows if row["aggressor"])
