"""Collect each problem's figures from all outputs of a running server and of ``colocate findings``.

The figures of a victim are its usual latency, its slowed latency, the duration and the delay, as they are printed.
"""

import html
import re
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping
from pathlib import Path

import httpx
import msgspec
from prometheus_client.parser import text_string_to_metric_families

from benchmarks.accuracy.inputs import run_command
from colocation_advisor.report.selection import build_selection
from colocation_advisor.report.wording import format_cost
from diagnosis.team_access.namespaces import Namespace, identify_for_victim, map_function_teams
from featurestore.records.findings import Finding, Findings
from featurestore.records.verdicts import Signal
from featurestore.registry.snapshot_file import load_snapshot
from pipeline.formats import format_duration, format_duration_change

#: Both contain the whole of each recording.
RANGES = ("6h", "7d")
#: "9.8 → 24 ms", unless it is a fact about CPU time, waiting or single replicas.
_ARROW = re.compile(r"(?<!request )(?<!slow \()(?<![\d.,])[\d.,]+(?: [µm]?s)? → [\d.,]+ [µm]?s\b(?! per)")
_DELAY_CELL = re.compile(r'name=(\w{16})"[^>]*>[^<]*</a></td><td[^>]*"Total delay"><span>([^<]+)')


class FigureCollector:
    """Reads the outputs for one cluster of the installation in `directory`."""

    def __init__(self, client: httpx.Client, directory: Path, cluster: str) -> None:
        self._client = client
        self._directory = directory
        self._cluster = cluster
        self._listed = self._read_json({})
        self._findings = {each.id: each for each in self._listed.all_causes if not each.is_background}
        #: The outputs that give each value, by problem, victim and figure.
        self.readings = defaultdict[tuple[str, str, str], dict[str, list[str]]](lambda: defaultdict(list))
        self._faults: list[str] = []

    def list_disagreements(self) -> list[str]:
        """Read all outputs, with and without a namespace and a range. Return a line for each disagreement."""
        namespaces = self._list_namespaces()
        scopes = [{}, *({"since": since} for since in RANGES), *({"namespace": name} for name in namespaces)]
        scopes += [{"namespace": name, "since": RANGES[0]} for name in namespaces[:1]]
        for scope in scopes:
            self._read_scope(scope)
        self._read_workloads()
        self._read_teams(namespaces)
        self._read_alerts()
        differing = [
            f"{' '.join(key)}: " + "; ".join(f"{value} in {sources[0]}" for value, sources in values.items())
            for key, values in self.readings.items()
            if len(values) > 1
        ]
        return differing + self._faults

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
            for scope in ({}, *({"since": since} for since in RANGES)):
                report = self._read_json({**scope, "workload": victim}) if scope else self._listed
                self._record_report(report, f"the answer about the workload {scope}")
                caused = [each for each in self._listed.findings if each.aggressor == victim]
                page = self._get("/v1/pages/workload", {**scope, "name": victim})
                self._check_text(page, report, report.all_causes + caused, f"the page of {victim} {scope}")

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
                        self._faults.append(f"an alert has no size: {summary}")

    def _record(self, finding: Finding, figure: str, value: str, source: str) -> None:
        problem = next(each for each in self._listed.problems if finding.id in each.findings)
        cause = "/".join(problem.culprits[:1] or [problem.cause, problem.id[:4]])
        self.readings[cause, finding.victim, figure][value].append(source)

    def _record_latency(self, finding: Finding, usual_s: float, slowed_s: float | None, source: str) -> None:
        self._record(finding, "usual latency", format_duration(usual_s), source)
        if slowed_s is not None:
            self._record(finding, "slowed latency", format_duration(slowed_s), source)

    def _record_harm(self, listed: Finding, finding: Finding, source: str) -> None:
        """Record the figures of `finding`, which is another output's version of the `listed` one."""
        times = finding.worst_times
        if times and times.latency_s:
            self._record_latency(listed, *times.latency_s, f"the headline of {source}")
        if times and times.seconds:
            self._record(listed, "duration", format_duration(times.seconds), f"the headline of {source}")
        self._record(listed, f"delay ({listed.id[:4]})", format_cost(finding).replace("-", "0 s"), source)
        self._record(listed, f"severity ({listed.id[:4]})", finding.severity, source)

    def _record_report(self, report: Findings, source: str) -> None:
        """Record the JSON's figures. A part of a problem, such as one of many incidents, has its own slowed mean."""
        parts = Counter((each.problem_id, each.victim) for each in self._listed.all_causes)
        for finding in report.all_causes:
            listed = self._findings.get(finding.id)
            if listed is None or listed.is_consequence:
                continue
            self._record_harm(listed, finding, source)
            is_whole = parts[listed.problem_id, listed.victim] == 1
            harm = finding.harm
            if harm.usual_latency_s:
                slowed_s = harm.latency_s if is_whole else None
                self._record_latency(listed, harm.usual_latency_s, slowed_s, f"the harm of {source}")
            for incident in (each for each in report.incidents if each.id in finding.incidents):
                is_only = is_whole and len(finding.incidents) == len(incident.culprits) == 1
                for victim in incident.victims:
                    if victim.workload == finding.victim and victim.latency_s:
                        usual_s, slowed_s = victim.latency_s
                        self._record_latency(listed, usual_s, slowed_s if is_only else None, f"a story of {source}")
            relief = finding.proof.find_relief(finding.victim) if finding.proof else None
            if relief and relief.before.signal is Signal.LATENCY and finding.is_solved:
                slowed_s = relief.before.value if is_whole else None
                self._record_latency(listed, relief.before.usual, slowed_s, f"the proof of {source}")

    def _check_text(
        self, text: str, report: Findings, findings: list[Finding], source: str, titles: list[str] | None = None
    ) -> None:
        """Check that a text has the titles, and only latencies and delays that the JSON gives to the findings."""
        delays = {finding.id: format_cost(finding) for finding in findings}
        for name, delay in _DELAY_CELL.findall(text):
            if delays.get(name) != delay:
                self._faults.append(f"{source} has a delay of {delay}, and the JSON of {delays.get(name)}")
        plain = " ".join(html.unescape(re.sub(r"<[a-z/][^>]*>", " ", text)).split())
        plain = plain.replace('"8 → 28 ms for', "")  # The example in the help text.
        self._faults += [f"{source} lacks the title: {title}" for title in titles or () if title not in plain]
        unknown = set(_ARROW.findall(plain)).difference(_list_arrows(report, findings))
        self._faults += [f"{source} has {arrow}, which the JSON lacks" for arrow in sorted(unknown)]


def _list_arrows(report: Findings, findings: list[Finding]) -> Iterator[str]:
    victims = {finding.victim for finding in findings}
    for finding in findings:
        if finding.worst_times and finding.worst_times.latency_s:
            yield format_duration_change(*finding.worst_times.latency_s)
        if finding.harm.usual_latency_s and finding.harm.latency_s:
            yield format_duration_change(finding.harm.usual_latency_s, finding.harm.latency_s)
    for incident in report.incidents:
        if any(victim.workload in victims for victim in incident.victims):
            yield from (format_duration_change(*each.latency_s) for each in incident.victims if each.latency_s)
