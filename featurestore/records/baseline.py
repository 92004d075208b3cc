"""The comparison of a scan with an earlier one."""

from datetime import datetime

import msgspec

from featurestore.records.causes import Cause
from featurestore.records.incidents import ResourceKind
from featurestore.records.proofs import FixVerdict, Receipt
from featurestore.records.verdicts import Signal


class FindingOutcome(msgspec.Struct, frozen=True, kw_only=True):
    """The outcome of a finding of an earlier scan. The fields up to `kind` identify it.

    Attributes:
        verdict: Whether it is fixed.
        reason: Why, in one sentence.
        change: Change in the victim's mean latency while the trigger is present: -0.5 means half.
        low: Lower end of its 90 % interval.
        high: Upper end of that interval.
        signal: What was measured. For pressure, the change is that of the time spent waiting.
        receipt: The proof, if it is fixed.
    """

    id: str
    cause: Cause
    victim: str
    aggressor: str
    node: str
    kind: ResourceKind
    verdict: FixVerdict
    reason: str
    change: float | None = None
    low: float | None = None
    high: float | None = None
    signal: str = Signal.LATENCY
    receipt: Receipt | None = None


class SideEffect(msgspec.Struct, frozen=True):
    """A change in another workload since an earlier scan.

    Attributes:
        workload: An aggressor, or a service that became slower.
        measure: What was compared.
        before: Its value in the earlier scan.
        after: Its value since then.
        description: The change in one sentence, without the workload's name.
    """

    workload: str
    measure: str
    before: float
    after: float
    description: str


class BaselineCheck(msgspec.Struct, frozen=True):
    """The result of ``scan --baseline``: the end of the earlier scan, its findings, and the ranks of the new ones."""

    since: datetime
    outcomes: list[FindingOutcome]
    new_findings: list[int]
    side_effects: list[SideEffect] = []
