"""Collect each problem's figures from all outputs of a running server and of ``colocate findings``.

The figures of a victim are its usual latency, its slowed latency, the duration and the delay, as they are printed.
"""

import html
import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping
from datetime import timedelta
from pathlib import Path
from typing import NamedTuple

import httpx
import msgspec
from prometheus_client.parser import text_string_to_metric_families

from benchmarks.accuracy.inputs import run_command
from colocation_advisor.report.selection import build_selection
from colocation_advisor.report.wording import format_cost
from diagnosis.team_access.namespaces import Namespace, identify_for_victim, map_function_teams
from featurestore.records.findings import Finding, Findings
from interference.registry.snapshot_file import load_snapshot
from pipeline.formats import format_duration, format_duration_change
from pipeline.records import Period

#: Both contain the whole of each recording.
RANGES = ("6h", "7d")
#: "9.8 → 24 ms", unless it is a fact about CPU time, waiting or single replicas.
_ARROW = re.compile(r"(?<!request )(?<!slow \()(?<![\d.,])[\d.,]+(?: [µm]?s)? → [\d.,]+ [µm]?s\b(?! per)")
_STORY_ARROW = re.compile(r"slowed down \(([^()]+ → [^()]+)\)")
_STORY_LABEL = "These are the latencies of this one incident"
_BEFORE_FIX = re.compile(r"took ([\d.,]+ [µm]?s) before the change")
_DELAY_CELL = re.compile(r'name=(\w{16})"[^>]*>[^<]*</a></td><td[^>]*"Total delay"><span>([^<]+)')


class Reading(NamedTuple):
    """A figure's value in an output. Its `field` is the part of the report that holds it, such as a receipt."""

    subject: str
    field: str
    output: str
    value: str


def list_disagreements(readings: Iterable[Reading]) -> list[str]:
    """Return a line for each figure with several values."""
    figures = defaultdict[str, dict[str, str]](dict)
    for each in readings:
        figures[each.subject].setdefault(each.value, f"{each.value} in {each.field} of {each.output}")
    return [f"{subject}: {'; '.join(values.values())}" for subject, values in figures.items() if len(values) > 1]


class FigureCollector:
    """Reads the outputs for one cluster of the installation in `directory`.

    Attributes:
        readings: The figures of the structured outputs.
        faults: A line for each figure in a text that the JSON lacks, and for each missing title or finding.
    """

    def __init__(self, client: httpx.Client, directory: Path, cluster: str) -> None:
        self._client = client
        self._directory = directory
        self._cluster = cluster
        self._listed = self._read_json({})
        self._findings = {each.id: each for each in self._listed.all_causes if not each.is_background}
        self.readings: list[Reading] = []
        self.faults: list[str] = []

    def read_outputs(self) -> None:
        """Read all outputs, with and without a namespace and a range."""
        namespaces = self._list_namespaces()
        scopes = [{}, *({"since": since} for since in RANGES), *({"namespace": name} for name in namespaces)]
        scopes += [{"namespace": name, "since": RANGES[0]} for name in namespaces[:1]]
        for scope in scopes:
            self._read_scope(scope)
        self._read_workloads()
        self._read_teams(namespaces)
        self._read_alerts()

    def _list_namespaces(self) -> list[str]:
        """Return the namespaces of the worst problem's victim and culprit, in which the others are mostly foreign."""
        teams = map_function_teams(load_snapshot(self._directory / "colocation.snapshot"), self._cluster)
        problem = next(each for each in self._listed.problems if self._findings[each.findings[0]].worst_times)
        names = (problem.victims[0], *problem.culprits[:1])
        return list(dict.fromkeys(teams.get(name) or name.partition("/")[0] for name in names))

    def _get(self, path: str, scope: Mapping[str, str]) -> str:
        return self._client.get(path, params={"cluster": self._cluster, **scope}).raise_for_status().text

    def _read_json(self, scope: Mapping[str, str]) -> Findings:
        return msgspec.json.decode(self._get("/v1/findings", scope), type=Findings)

    def _run_findings(self, scope: Mapping[str, str], *options: str) -> str:
        selection = [f"--{name}={value}" for name, value in {"cluster": self._cluster, **scope}.items()]
        return run_command(self._directory, "findings", *selection, *options)

    def _read_scope(self, scope: Mapping[str, str]) -> None:
        report = self._read_json(scope)
        self._record_report(report, f"the API {scope}")
        if "namespace" not in scope:
            missing = self._findings.keys() - {each.id for each in report.all_causes}
            self.faults += [f"the API {scope} lacks the finding {each}" for each in sorted(missing)]
        file = self._directory / "figures.html"
        printed = self._run_findings(scope, "-o", "json", f"--html={file}")
        self._record_report(msgspec.json.decode(printed, type=Findings), f"the JSON {scope}")
        texts = {
            "the terminal": self._run_findings(scope, "--verbose"),
            "the HTML report": file.read_text(encoding="utf-8"),
            "the overview": self._get("/v1/pages/overview", scope),
        }
        for source, text in texts.items():
            titles = [problem.title for problem in report.problems if problem.is_current]
            self._check_text(text, report, report.all_causes, f"{source} {scope}", titles)
        for problem in self._listed.problems:
            members = [each for each in self._listed.all_causes if each.id in problem.findings]
            page = self._get("/v1/pages/problem", {**scope, "name": problem.id})
            self._check_text(page, self._listed, members, f"the page of a problem {scope}", [problem.title])
        for node in sorted({node for problem in report.problems for node in problem.nodes}):
            page = self._get("/v1/pages/node", {**scope, "name": node})
            self._check_text(page, report, report.all_causes, f"the page of {node} {scope}")

    def _read_workloads(self) -> None:
        """With a range, a workload's page and ``--workload`` measure that range."""
        for victim in dict.fromkeys(problem.victims[0] for problem in self._listed.problems):
            scopes = [{}, *({"since": since} for since in RANGES)]
            for scope in scopes:
                report = self._read_json({**scope, "workload": victim}) if scope else self._listed
                self._record_report(report, f"the API {scope}")
                caused = [each for each in self._listed.findings if each.aggressor == victim]
                page = self._get("/v1/pages/workload", {**scope, "name": victim})
                self._check_text(page, report, report.all_causes + caused, f"the page of {victim} {scope}")
                self._check_answer(page, report, f"the page of {victim} {scope}")

    def _check_answer(self, page: str, report: Findings, source: str) -> None:
        """Check that the cards start from the usual latency of the answer above them, or that it says why not."""
        if not (report.breakdown and report.breakdown.usual_latency_s):
            return
        usual = format_duration(report.breakdown.usual_latency_s)
        ids = {name for problem in report.problems for name in problem.findings}
        times = [each.worst_times for each in report.all_causes if each.id in ids and each.worst_times]
        others = {format_duration(each.latency_s[0]) for each in times if each.latency_s} - {usual}
        if bool(others) != (f"The usual {usual} is that of all requests" in page):
            self.faults.append(f"{source} has a usual latency of {usual}, and its cards {others or 'too'}")

    def _read_teams(self, namespaces: list[str]) -> None:
        snapshot = load_snapshot(self._directory / "colocation.snapshot")
        teams = map_function_teams(snapshot, self._cluster)
        by_team_id = {identify_for_victim(snapshot, each, teams): each for each in self._findings.values()}
        for name in namespaces:
            namespace = Namespace(snapshot, self._cluster, name, is_strict=True)
            selection = build_selection(snapshot, self._cluster, namespace, None, is_restricted=True)
            for finding in selection.read_findings(with_neighbours=False).all_causes:
                if finding.id in by_team_id and namespace.owns(finding.victim):
                    self._record_harm(by_team_id[finding.id], finding, f"the view of the team {name}")
            # A proof is the same in a range that has none of the harm.
            later = Period(self._listed.until + timedelta(hours=2), self._listed.until + timedelta(hours=3))
            selection = build_selection(snapshot, self._cluster, namespace, later, is_restricted=True)
            for finding in selection.read_findings(with_neighbours=False).all_causes:
                if finding.id in by_team_id and namespace.owns(finding.victim):
                    self._record_proof(by_team_id[finding.id], finding, f"a later range of the team {name}")

    def _read_alerts(self) -> None:
        snapshot = load_snapshot(self._directory / "colocation.snapshot")
        teams = map_function_teams(snapshot, self._cluster)
        by_link = {identify_for_victim(snapshot, each, teams): each for each in self._findings.values()}
        for family in text_string_to_metric_families(self._client.get("/metrics").text):
            for sample in family.samples if family.name == "colocation_alert" else ():
                finding = by_link.get(sample.labels["finding"])
                if sample.labels["cluster"] == self._cluster and finding and finding.harm.latency_s:
                    summary = sample.labels["summary"]
                    self._check_text(summary, self._listed, [finding], "an alert")
                    if not (_ARROW.search(summary) or finding.harm.is_disruptive):
                        self.faults.append(f"an alert has no size: {summary}")
                    page = self._get("/v1/pages/problem", {"name": sample.labels["finding"]})
                    if missing := [arrow for arrow in _ARROW.findall(summary) if arrow not in page]:
                        self.faults.append(f"the page behind an alert lacks {missing}: {summary}")

    def _record(self, finding: Finding, figures: Mapping[str, str], field: str, output: str) -> None:
        problem = next(each for each in self._listed.problems if finding.id in each.findings)
        cause = "/".join(problem.culprits[:1] or [problem.cause, problem.id[:4]])
        for figure, value in figures.items():
            self.readings.append(Reading(f"{figure} of {finding.victim} by {cause}", field, output, value))

    def _record_harm(self, listed: Finding, finding: Finding, output: str, part: str = "") -> None:
        """Record the figures of `finding`, which is another output's version of the `listed` one."""
        name = listed.id[:4]
        figures = {f"delay {name}": format_cost(finding).replace("-", "0 s"), f"severity {name}": finding.severity}
        times = finding.worst_times
        if times and times.latency_s:
            figures |= _format_latencies(*times.latency_s)
        if times and times.seconds:
            figures["duration"] = format_duration(times.seconds)
        self._record(listed, figures, f"the headline {name}{part}", output)
        self._record_proof(listed, finding, output)

    def _record_proof(self, listed: Finding, finding: Finding, output: str) -> None:
        """The levels of the test are its own figures. `_check_text` finds them if a text gives one as the harm."""
        name = listed.id[:4]
        figures = {}
        if relief := finding.proof and finding.proof.find_relief(finding.victim):
            figures[f"levels of the test {name}"] = f"{relief.before.value:.4g} and {relief.after.value:.4g}"
        if finding.receipt and (before := _BEFORE_FIX.search(finding.receipt.description)):
            figures[f"latency in the receipt {name}"] = before[1]
        self._record(listed, figures, "the proof", output)

    def _record_report(self, report: Findings, output: str) -> None:
        """Record the JSON's figures. A part of a problem, such as one of many incidents, has its own latencies."""
        part = " in the answer about a workload" if report.breakdown else ""
        counts = Counter((each.problem_id, each.victim) for each in self._listed.all_causes)
        for finding in report.all_causes:
            listed = self._findings.get(finding.id)
            if listed is None or listed.is_consequence:
                continue
            self._record_harm(listed, finding, output, part)
            is_whole = counts[listed.problem_id, listed.victim] == 1
            harm = finding.harm
            if harm.usual_latency_s:
                figures = _format_latencies(harm.usual_latency_s, harm.latency_s if is_whole else None)
                self._record(listed, figures, f"the harm {listed.id[:4]}{part}", output)
            for incident in (each for each in report.incidents if each.id in finding.incidents):
                is_only = is_whole and len(finding.incidents) == len(incident.culprits) == 1
                for victim in incident.victims:
                    if victim.workload == finding.victim and victim.latency_s:
                        own = "" if is_only else f" in the incident {incident.id[:4]}"
                        figures = {name + own: text for name, text in _format_latencies(*victim.latency_s).items()}
                        self._record(listed, figures, "the story", output)
            if is_whole and finding.receipt and (before := _BEFORE_FIX.search(finding.receipt.description)):
                self._record(listed, {"slowed latency": before[1]}, f"the receipt{part}", output)

    def _check_text(
        self, text: str, report: Findings, findings: list[Finding], source: str, titles: list[str] | None = None
    ) -> None:
        """Check that a text has the titles, and only latencies and delays that the JSON gives to the findings."""
        delays = {finding.id: format_cost(finding) for finding in findings}
        for name, delay in _DELAY_CELL.findall(text):
            if delays.get(name) != delay:
                self.faults.append(f"{source} has a delay of {delay}, and the JSON of {delays.get(name)}")
        plain = " ".join(html.unescape(re.sub(r"<[a-z/][^>]*>", " ", text)).split())
        plain = plain.replace('"8 → 28 ms for', "")  # The example in the help text.
        self.faults += [f"{source} lacks the title: {title}" for title in titles or () if title not in plain]
        arrows = set(_list_arrows(findings))
        unknown = set(_ARROW.findall(_STORY_ARROW.sub("", plain))) - arrows
        of_stories = set(_STORY_ARROW.findall(plain)).difference(arrows, _list_arrows(self._listed.all_causes))
        unknown |= of_stories.difference(_list_story_arrows(report))
        self.faults += [f"{source} has {arrow}, which the JSON lacks" for arrow in sorted(unknown)]
        if of_stories and _STORY_LABEL not in plain:
            self.faults.append(f"{source} does not say why a story has {sorted(of_stories)}")
        slowed = {format_duration(each.harm.latency_s) for each in self._listed.all_causes if each.harm.latency_s}
        for latency in sorted(set(_BEFORE_FIX.findall(plain)) - slowed):
            self.faults.append(f"{source} has {latency} before a change, which no finding has")


def _format_latencies(usual_s: float, slowed_s: float | None) -> dict[str, str]:
    latencies = {"usual latency": usual_s, "slowed latency": slowed_s}
    return {name: format_duration(seconds) for name, seconds in latencies.items() if seconds is not None}


def _list_arrows(findings: list[Finding]) -> Iterator[str]:
    for finding in findings:
        if finding.worst_times and finding.worst_times.latency_s:
            yield format_duration_change(*finding.worst_times.latency_s)
        if finding.harm.usual_latency_s and finding.harm.latency_s:
            yield format_duration_change(finding.harm.usual_latency_s, finding.harm.latency_s)


def _list_story_arrows(report: Findings) -> Iterator[str]:
    for incident in report.incidents:
        yield from (format_duration_change(*each.latency_s) for each in incident.victims if each.latency_s)
