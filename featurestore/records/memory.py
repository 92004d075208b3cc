"""The state that one assessment leaves for the next. The service stores each part in a table of its own.

A report can be made again from the history, and a new version may be unable to read an old one. The memory cannot be
made again: the windows of a fix expire, and the API shows only the present.
"""

import msgspec

from featurestore.records.actions import ChosenFix
from featurestore.records.findings import Findings
from featurestore.records.problems import Alert
from featurestore.records.proofs import KnownChange, Proof, Value


class Memory(msgspec.Struct, frozen=True, kw_only=True):
    """The parts of one cluster's memory.

    Attributes:
        alerts: The alerts, including those that have ended.
        changes: The changes to victims and culprits, and the added nodes, in time order.
        settings: The last known settings of those workloads.
        proofs: The test of the last change against each finding, by its ID.
        chosen_fixes: The fixes of the last plans.
    """

    alerts: list[Alert] = []
    changes: list[KnownChange] = []
    settings: dict[str, dict[str, Value]] = {}
    proofs: dict[str, Proof] = {}
    chosen_fixes: list[ChosenFix] = []

    @classmethod
    def of(cls, findings: Findings) -> Memory:
        """Return the memory that an assessment leaves. A scan has only the fixes of its plan."""
        return cls(
            alerts=findings.alerts,
            changes=findings.changes,
            settings=findings.settings,
            proofs={finding.id: finding.proof for finding in findings.all_causes if finding.proof},
            chosen_fixes=findings.chosen_fixes or [ChosenFix(action=each) for each in findings.plan if each.is_fix],
        )
