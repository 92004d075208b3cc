"""What a page is rendered from: the server's components, and the request with its snapshot and cluster."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import date, datetime
from functools import cached_property
from pathlib import Path
from typing import Any
from urllib.parse import urlencode
from xml.etree.ElementTree import Element

import pyarrow as pa
import pyarrow.compute as pc
from litestar.exceptions import PermissionDeniedException

from colocation_advisor.report.render.markup import element
from colocation_advisor.report.selection import Selection, hide_kubeconfig
from colocation_advisor.server.api.decisions import DecisionReader
from colocation_advisor.server.api.evidence import Explain
from colocation_advisor.server.api.findings import check_own_webhook, is_stale
from colocation_advisor.server.api.sources import Sources
from colocation_advisor.server.auth import NAMESPACE_PAGES
from colocation_advisor.server.selection import HISTORY_TIMEOUT
from diagnosis.findings.acceptance import list_accepted
from diagnosis.findings.ranking import shorten_names
from diagnosis.findings.short_names import omit_kinds
from diagnosis.problems.published import read_incidents
from diagnosis.team_access.namespaces import Namespace, make_alias, select_namespace
from featurestore.records.findings import Finding, Findings, NoisyNeighbour, Subject
from featurestore.records.incidents import Incident
from featurestore.records.problems import Problem
from featurestore.records.subjects import Subjects
from featurestore.records.trials import TrialStatus
from featurestore.snapshot import Snapshot, iter_rows, read_subjects
from featurestore.store.engine.database import Store
from jobs.config import Settings
from pipeline.errors import BadInput
from pipeline.workload_names import FOREIGN_WORKLOAD, replace_names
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
    get_refusals: Callable[[], Mapping[str, datetime]] = dict


@dataclass(frozen=True)
class Context:
    """One request for the page named `page`. The `explained` findings replace those of the selection."""

    _backend: Backend
    selection: Selection
    page: str
    query: Mapping[str, str]
    now: datetime
    explained: Findings | None = None

    @property
    def backend(self) -> Backend:
        """The server's components. They know all namespaces, so a restricted request cannot use them."""
        if self.selection.is_restricted:
            raise PermissionDeniedException("this page needs access to all namespaces")
        return self._backend

    @property
    def snapshot(self) -> Snapshot:
        """The part of the snapshot that the request selects and may see."""
        return self.selection.snapshot

    @property
    def cluster(self) -> str:
        """The selected cluster."""
        return self.selection.cluster

    @property
    def is_stale(self) -> bool:
        """Whether a newer fit is overdue."""
        return is_stale(self.selection.data_end, self._backend.settings, self.now)

    def switch_namespace(self, name: str) -> Context:
        """Return an operator's request with the plan of one team, or for the whole cluster if the name is empty."""
        snapshot = self.backend.get_snapshot()
        namespace = Namespace(snapshot, self.cluster, name, is_strict=True) if name else None
        selected = select_namespace(snapshot, namespace) if namespace else snapshot
        selection = replace(
            self.selection, snapshot=selected, whole=snapshot, namespace=namespace, has_team_plan=True
        )
        return replace(self, selection=selection)

    @cached_property
    def unfiltered(self) -> Context:
        """The same request without an operator's filter by namespace."""
        selection = self.selection
        if selection.is_restricted or selection.namespace is None:
            return self
        return replace(self, selection=replace(selection, snapshot=selection.whole, namespace=None), explained=None)

    def explain_workload(self, workload: str) -> Context:
        """Return the same request with the result of `Selection.explain_workload` as its findings."""
        store = Store(self._backend.settings.store.path, HISTORY_TIMEOUT)
        return replace(self, explained=hide_kubeconfig(self.selection.explain_workload(store, workload)))

    def owns(self, workload: str) -> bool:
        """Return whether a workload is in the selected namespace, or none is selected."""
        return self.selection.namespace is None or self.selection.namespace.owns(workload)

    def read_history[Result](self, read: Callable[..., Result], **options: object) -> Result:
        """Call a reader of the stored windows with the cluster, the range, and the workloads that the user may see.

        The option ``period`` replaces the range.

        Raises:
            FileNotFoundError: If this server has no store.
        """
        store = Store(self._backend.settings.store.path, HISTORY_TIMEOUT)
        if not store.path.exists():
            raise FileNotFoundError(store.path)
        visible = list(filter(self.owns, self.names)) if self.selection.is_restricted else None
        options = {"period": self.selection.time_range, **options}
        return store.read(lambda con: read(con, self.cluster, visible=visible, **options))

    def require(self, parameter: str) -> str:
        """Return a query parameter, or raise `BadInput`."""
        if not self.query.get(parameter):
            raise BadInput(f"{parameter}: parameter is required")
        return self.query[parameter]

    def require_workload(self, parameter: str) -> str:
        """Like `require`, for a workload's name. A short name or a function's name is expanded."""
        name = self.require(parameter)
        if name.startswith(FOREIGN_WORKLOAD) and not self.selection.is_restricted:  # A team has sent this link.
            return next((full for full in self.names if make_alias(self.snapshot, full) == name), name)
        return self.subjects.find(name, self.names) or name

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
        return self.explained or self.selection.read_findings(with_neighbours=False)

    @cached_property
    def _findings_by_id(self) -> dict[str, Finding]:
        return {finding.id: finding for finding in self.findings.all_causes}

    def list_members(self, problem: Problem) -> list[Finding]:
        """Return the findings of a problem, the most urgent first."""
        return [self._findings_by_id[name] for name in problem.findings]

    @cached_property
    def incidents(self) -> list[Incident]:
        """The incidents in the range. Without a range, they include those before the period of the findings."""
        period = self.selection.time_range
        if period is None:
            return read_incidents(self.snapshot, self.cluster)
        incidents = read_incidents(self.snapshot, self.cluster, period.since)
        return [incident for incident in incidents if incident.start <= period.until]

    @cached_property
    def accepted(self) -> dict[Subject, date]:
        """The last day of each accepted finding."""
        return list_accepted(self.findings)

    @cached_property
    def open_pairs(self) -> list[NoisyNeighbour]:
        """The open noisy neighbours, the most costly first."""
        return [pair for pair in self.findings.findings if pair.state.is_open]

    @cached_property
    def webhook(self) -> Mapping[str, WebhookStatus]:
        """Whether the webhook acts on each finding, by its ID."""
        return check_own_webhook(self.findings, self.selection, self._backend.settings, self.now)

    @property
    def subjects(self) -> Subjects:
        """The functions of the cluster's workloads."""
        return read_subjects(self.snapshot, self.cluster)

    @cached_property
    def names(self) -> dict[str, str]:
        """The short name of each workload that runs, or that the model knows."""
        if self.unfiltered is not self:  # A filter must not change a name.
            return self.unfiltered.names
        names = set(self.table("workload_summaries")["workload"].to_pylist())
        names.update(filter(None, self.table("placements")["workload"].unique().to_pylist()))
        names.update(shorten_names(self.findings))
        for incident in self.incidents:
            names |= incident.workloads
        return omit_kinds(names - {""})

    def shorten(self, workload: str) -> str:
        """Return a workload's name, without its kind if that is unambiguous."""
        return self.names.get(workload, workload)

    def shorten_text(self, text: str) -> str:
        """Apply `shorten` to each name in a sentence."""
        return replace_names(text, self.shorten)

    def url(self, page: str, **parameters: object) -> str:
        """Return the relative URL of a page with the same cluster, namespace and range."""
        namespace = self.selection.namespace
        scope = {"namespace": namespace.name if namespace else None}
        scope |= {name: self.query.get(name) for name in ("since", "until")}
        query = {name: value for name, value in {"cluster": self.cluster, **scope, **parameters}.items() if value}
        return f"{page}?{urlencode(query, safe='/')}"

    def link(self, text: str, page: str, **parameters: object) -> Element:
        """Link to a page of this cluster, or return the text if the user cannot open that page."""
        is_foreign = page == "workload" and not self.owns(str(parameters["name"]))
        if self.selection.is_restricted and (is_foreign or page not in NAMESPACE_PAGES):
            return element("span", "", text)
        if is_foreign:
            parameters["namespace"] = ""
        return element("a", "", text, href=self.url(page, **parameters))

    def link_workload(self, workload: str) -> Element:
        """Link to a workload's page."""
        return self.link(self.shorten(workload), "workload", name=workload)
