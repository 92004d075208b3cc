"""Give inherited delay the state of its origin, and prove a fix by the latency of the callers too."""

from collections.abc import Mapping
from typing import Final

import numpy as np
import pandas as pd
from msgspec.structs import replace

from featurestore.proofs.fixes import Load, write_receipt
from featurestore.proofs.measurements import History, measure_latency, select_periods
from featurestore.records.finding_parts import Circumstances, FindingState, Receipt
from featurestore.records.findings import Dependency, Finding, Findings

_FIXED_AT_ORIGIN: Final = "The workload that it waited for has been fixed."


def follow_origins(findings: Findings, history: History, earlier: Mapping[str, Finding]) -> Findings:
    """Update the linked dependencies, given the states of all other findings and the last result by ID."""
    by_id = {finding.id: finding for finding in findings.all_causes}
    causes: list[Finding] = []
    for finding in findings.all_causes:
        if isinstance(finding, Dependency) and finding.linked_id in by_id:
            causes.append(_follow_origin(finding, by_id[finding.linked_id], history, earlier.get(finding.id)))
        else:
            causes.append(finding)
    return findings.with_causes(causes)


def _follow_origin(finding: Dependency, origin: Finding, history: History, earlier: Finding | None) -> Dependency:
    finding = replace(
        finding,
        needs_action=finding.needs_action and origin.needs_action,
        may_alert=finding.may_alert and origin.may_alert,
        obstacle=origin.obstacle,
    )
    if not origin.state.is_proven and origin.state is not FindingState.CHANGED:
        return finding
    receipt = origin.receipt and _compare_latency(finding, origin, origin.receipt, history, earlier)
    return replace(finding, state=origin.state, since=origin.since, change=origin.change, receipt=receipt)


def _compare_latency(
    finding: Dependency, origin: Finding, proof: Receipt, history: History, earlier: Finding | None
) -> Receipt:
    """Compare a caller's latency while it waited with that since the fix, while the culprit was busy again."""
    rows = history.rows(finding.victim)
    before_s = measure_latency(select_periods(rows[rows["time"] < proof.at], finding.periods))
    if before_s is None and earlier:  # The windows begin after the harm.
        before_s = earlier.receipt.before.latency_s if earlier.receipt else earlier.harm.latency_s
    later = rows[rows["time"] >= proof.at]
    busy_times = _list_busy_times(history.rows(origin.subject.aggressor), proof)
    after_s = measure_latency(later[later["time"].isin(busy_times)]) or measure_latency(later)
    before = Circumstances(latency_s=before_s)
    return write_receipt(proof.at, before, Circumstances(latency_s=after_s), change=_FIXED_AT_ORIGIN)


def _list_busy_times(culprit: pd.DataFrame, proof: Receipt) -> "pd.Index[pd.Timestamp]":
    cores = culprit[culprit["time"] >= proof.at].groupby("time")["cpu_cores"].sum()
    return cores.index[~Load.AGGRESSOR_RATE.is_too_low(cores, np.max(cores.to_numpy(), initial=0.0))]
