"""What a page is rendered from: the server's components, and the request with its snapshot and cluster."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from functools import cached_property
from pathlib import Path
from typing import Any
from urllib.parse import urlencode
from xml.etree.ElementTree import Element

import pyarrow as pa
import pyarrow.compute as pc

from colocation_advisor.report.markup import element
from colocation_advisor.server.api.decisions import DecisionReader
from colocation_advisor.server.api.evidence import Explain
from colocation_advisor.server.api.findings import check_own_webhook
from colocation_advisor.server.api.recommendations import Recommend
from colocation_advisor.server.api.sources import Sources
from featurestore.findings.published import read_findings, read_incidents
from featurestore.findings.ranking import omit_kinds
from featurestore.findings.records import Finding, Findings, NoisyNeighbour, TrackedFinding
from featurestore.incident_records import Incident
from featurestore.snapshot import Snapshot, iter_rows
from featurestore.trial_records import TrialStatus
from jobs.config import Settings
from pipeline.errors import BadInput
from rules.webhook_status import WebhookStatus

Row = Mapping[str, Any]
#: The elements of a page, or of a part of one.
Content = Iterator[Element]


@dataclass(frozen=True, kw_only=True)
class Backend:
    """The components of the server that the pages read. `directory` is shared with the supervisor."""

    settings: Settings
    directory: Path | None
    get_snapshot: Callable[[], Snapshot]
    get_sources: Callable[[], Sources]
    get_trials: Callable[[], Sequence[TrialStatus]]
    decisions: DecisionReader
    explain: Explain
    recommend: Recommend


@dataclass(frozen=True)
class Context:
    """One request for the page named `page`."""

    backend: Backend
    snapshot: Snapshot
    cluster: str
    page: str
    query: Mapping[str, str]
    now: datetime

    def require(self, parameter: str) -> str:
        """Return a query parameter, or raise `BadInput`."""
        if not self.query.get(parameter):
            raise BadInput(f"{parameter}: parameter is required")
        return self.query[parameter]

    def require_workload(self, parameter: str) -> str:
        """Like `require`, for a workload's name. A short name is expanded."""
        name = self.require(parameter)
        return next((full for full, short in self.names.items() if short == name), name)

    def table(self, name: str, **equal: str) -> pa.Table:
        """Return the cluster's rows of a snapshot table whose columns have the given values."""
        table = self.snapshot[name]
        for column, value in {**equal, "cluster": self.cluster}.items():
            table = table.filter(pc.equal(table[column].cast(pa.string()), value))
        return table

    def rows(self, name: str, **equal: str) -> list[Row]:
        """Return the rows of `table` as dictionaries."""
        return list(iter_rows(self.table(name, **equal)))

    @cached_property
    def findings(self) -> Findings:
        """The cluster's findings and plan."""
        return read_findings(self.snapshot, self.cluster, with_neighbours=False)

    @cached_property
    def incidents(self) -> list[Incident]:
        """The cluster's incidents, including those before the period of the findings."""
        return read_incidents(self.snapshot, self.cluster)

    @cached_property
    def tracked(self) -> dict[str, TrackedFinding]:
        """The state of each finding, by its ID."""
        return {record.id: record for record in self.findings.tracked}

    def is_open(self, finding: Finding) -> bool:
        """Return whether a finding still costs time. The model remembers a pair after it has been resolved."""
        record = self.tracked.get(finding.subject.id)
        return record is None or record.state.is_open

    @cached_property
    def open_pairs(self) -> list[NoisyNeighbour]:
        """The open noisy neighbours, the most costly first."""
        return list(filter(self.is_open, self.findings.findings))

    @cached_property
    def webhook(self) -> Mapping[str, WebhookStatus]:
        """Whether the webhook acts on each finding, by its ID."""
        return check_own_webhook(self.findings, self.snapshot, self.cluster, self.backend.settings, self.now)

    @cached_property
    def names(self) -> dict[str, str]:
        """The short name of each workload that the model knows."""
        names = set(self.table("workload_summaries")["workload"].to_pylist())
        for finding in self.findings.all_causes:
            names.update(finding.victims, [finding.subject.aggressor, getattr(finding, "related", "")])
        for record in self.findings.tracked:
            names.update([record.victim, record.aggressor])
        for incident in self.incidents:
            names |= incident.workloads
        return omit_kinds(names - {""})

    def shorten(self, workload: str) -> str:
        """Return a workload's name, without its kind if that is unambiguous."""
        return self.names.get(workload, workload)

    def url(self, page: str, **parameters: object) -> str:
        """Return the relative URL of a page of this cluster."""
        query = {name: value for name, value in {"cluster": self.cluster, **parameters}.items() if value}
        return f"{page}?{urlencode(query, safe='/')}"

    def link(self, text: str, page: str, **parameters: object) -> Element:
        """Link to a page of this cluster."""
        return element("a", "", text, href=self.url(page, **parameters))

    def link_workload(self, workload: str) -> Element:
        """Link to a workload's page."""
        return self.link(self.shorten(workload), "workload", name=workload)
