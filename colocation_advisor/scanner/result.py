"""The result of a scan. ``colocate findings`` builds one from stored results, without loading the estimators."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

import pandas as pd
import pyarrow as pa

from diagnosis.findings.pair_plots import PairPlot
from featurestore.records.findings import Findings
from featurestore.records.hourly_loss import HOURLY_LOSS
from pipeline.schemas import CALLS, WINDOWS

if TYPE_CHECKING:
    from diagnosis.findings.node_map import NodeMap


@dataclass(frozen=True, slots=True)
class ScanResult:
    """The result of a scan.

    Attributes:
        findings: The findings, with notes on missing data.
        source: The URL of Prometheus or the name of its Service, without credentials.
        plots: Plot data by victim and aggressor.
        windows: The analysed rows of `pipeline.schemas.WINDOWS`, or the newest few million of them.
        pairs: The rows of the pair table whose victims are reported.
        loss: The rows of `HOURLY_LOSS` of all victims.
        node_map: The pods of the worst nodes.
        calls: The analysed rows of `pipeline.schemas.CALLS`.
    """

    findings: Findings
    source: str
    plots: Mapping[tuple[str, str], PairPlot] = field(default_factory=dict)
    windows: pa.Table = field(default_factory=WINDOWS.empty_table)
    pairs: pd.DataFrame = field(default_factory=pd.DataFrame)
    loss: pa.Table = field(default_factory=HOURLY_LOSS.empty_table)
    node_map: NodeMap | None = None
    calls: pa.Table = field(default_factory=CALLS.empty_table)

    def to_html(self) -> str:
        """Render the self-contained report."""
        from colocation_advisor.report.render.html import render_report

        return render_report(self.findings, self.plots, self.source, self.node_map, self.loss)
