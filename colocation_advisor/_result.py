"""The result of a scan or an analysis."""

import html
from collections.abc import Iterable, Sequence
from typing import Any

import pandas as pd
import pyarrow.compute as pc

from colocation_advisor.report.render.terminal import render_summary
from colocation_advisor.report.wording import list_limitations
from colocation_advisor.scanner.result import ScanResult
from featurestore.arrow_conversion import to_frame
from featurestore.records.actions import Action
from featurestore.records.findings import Finding, NoisyNeighbour
from featurestore.records.hourly_loss import EVENTS, NO_LOSS, SUBJECT
from jobs.runtime.json_conversion import to_jsonable

PAIR_COLUMNS = [
    "victim",
    "aggressor",
    "verdict",
    "reason",
    "signal",
    "slowdown",
    "low",
    "high",
    "probability",
    "added_wait",
]
_CAUSE_COLUMNS = [
    "id",
    "state",
    "severity",
    "harm",
    "cause",
    "victims",
    "node",
    "related",
    "slowdown",
    "latency_cost_s_per_day",
    "periods",
    "detail",
]


class Result:
    """The findings, verdicts and plan that `scan` and `analyze` return.

    It prints as the summary of ``colocate scan``. A notebook displays it as the whole report, with plots.
    """

    def __init__(self, result: ScanResult) -> None:
        self._result = result
        self._findings = result.findings

    @property
    def findings(self) -> pd.DataFrame:
        """One row per victim, aggressor and kind of resource, the worst first, as in ``scan -o json``."""
        columns = dict.fromkeys(("rank", "victim", "aggressor", *NoisyNeighbour.__struct_fields__))
        return _tabulate(self._findings.findings, list(columns))

    @property
    def incidents(self) -> pd.DataFrame:
        """One row per occurrence of harm on a node, with lists of its ``culprits``, ``suspects`` and ``victims``."""
        incidents = self._findings.incidents
        fields = ("node", "resource", "start", "end", "cause", "reason", "worst_harm")
        columns = {name: [getattr(incident, name) for incident in incidents] for name in fields}
        for role in ("culprits", "suspects", "victims"):
            columns[role] = [[each.workload for each in getattr(incident, role)] for incident in incidents]
        return pd.DataFrame(columns)

    @property
    def other_causes(self) -> pd.DataFrame:
        """One row per slowdown that is no neighbour's fault, with its ``cause``, ``victims`` and ``slowdown``."""
        return _tabulate(self._findings.other_causes, _CAUSE_COLUMNS)

    @property
    def hourly_loss(self) -> pd.DataFrame:
        """What each ``victim`` lost in each ``hour`` to each ``cause``, like the SQL view of this name."""
        loss = self._result.loss.filter(~pc.field("cause").isin([cause.value for cause in NO_LOSS]))
        return to_frame(loss.select(["hour", *SUBJECT, "resource", "request_s", "wait_s", *EVENTS]))

    @property
    def verdicts(self) -> pd.DataFrame:
        """One row per pair that shared a node, with the columns of `NoisyNeighbourModel.pairs_`."""
        return select_pairs(self._result.pairs)

    @property
    def not_assessed(self) -> dict[str, str]:
        """The workloads that could not be assessed as victims, each with the reason."""
        return {entry.workload: entry.explanation for entry in self._findings.not_assessed}

    @property
    def plan(self) -> list[Action]:
        """What to do, in order."""
        return list(self._findings.plan)

    @property
    def notes(self) -> list[str]:
        """Missing data and limitations, in sentences."""
        return list_limitations(self._findings)

    @property
    def windows(self) -> pd.DataFrame:
        """The analysed windows, in the format of `analyze`. A scan has the newest 2.5 million, or one workload's."""
        return to_frame(self._result.windows)

    def to_dict(self) -> dict[str, Any]:
        """Return the document that ``colocate scan -o json`` prints."""
        return dict(to_jsonable(self._findings))

    def to_html(self) -> str:
        """Return the self-contained report that ``colocate scan --html`` writes."""
        return self._result.to_html()

    def __repr__(self) -> str:
        return render_summary(self._findings, report_hint="Call to_html()").rstrip()

    def _repr_html_(self) -> str:
        # The frame keeps the report's style sheet away from the notebook.
        document = html.escape(self.to_html())
        return (
            f'<iframe title="Noisy neighbour report" sandbox width="100%" height="700" srcdoc="{document}"></iframe>'
        )


def select_pairs(pairs: pd.DataFrame) -> pd.DataFrame:
    """Return the public columns of a pair table, sorted by victim and aggressor."""
    pairs = pairs.reindex(columns=PAIR_COLUMNS)
    pairs["signal"] = pairs["signal"].astype(object).fillna("activations")
    return pairs.sort_values(["victim", "aggressor"], ignore_index=True)


def _tabulate(findings: Iterable[Finding], columns: Sequence[str]) -> pd.DataFrame:
    rows = [[getattr(finding, name, None) for name in columns] for finding in findings]
    return pd.DataFrame(rows, columns=list(columns))
