"""Makes the pair table agree with the incidents.

The regression sees neither kills nor errors nor memory. So it can clear a culprit, and blame a pod for the reads that
followed the loss of its cache.
"""

from collections import defaultdict
from collections.abc import Sequence
from typing import Final

import numpy as np
import pandas as pd
import pyarrow as pa

from featurestore.arrow_conversion import from_frame, to_frame
from featurestore.records.incidents import Incident, IncidentVictim
from featurestore.records.verdicts import Reason, Signal, Verdict
from featurestore.schemas import WINDOW_ESTIMATES

#: Placement weighs a pair by its slowdown. A kill, an eviction, a restart or errors count as this one.
DISRUPTION_SLOWDOWN: Final = 1.0
_PAIR: Final = ["victim", "aggressor"]
#: Profiles have fewer resources than incidents.
_PROFILE_RESOURCES: Final = {"conntrack": "network", "disk_space": "disk"}

_Cases = defaultdict[tuple[str, str], list[tuple[Incident, IncidentVictim]]]


def revise_pairs(estimates: pa.Table, incidents: Sequence[Incident]) -> pa.Table:
    """Return rows of `WINDOW_ESTIMATES` whose verdicts respect the incidents of their period."""
    guilty = _Cases(list)
    suspected = set[tuple[str, str]]()
    undecided = set[tuple[str, str]]()
    excused = set[tuple[str, str]]()
    for incident in incidents:
        for victim in incident.victims:
            for culprit in incident.culprits:
                guilty[victim.workload, culprit.workload].append((incident, victim))
            # One slow pod is often a coincidence, against which the regression has far more data.
            if not incident.may_be_coincidence:
                suspected.update((victim.workload, suspect.workload) for suspect in incident.suspects)
            undecided.update((victim.workload, name) for name in incident.not_cleared)
            excused.update((victim.workload, name) for name in incident.excused)
    hinted = {
        (victim.workload, each.workload)
        for incident in incidents
        for victim in incident.victims
        for each in incident.suspects
    }
    if not (guilty or hinted or undecided or excused):
        return estimates

    pairs = to_frame(estimates).set_index(_PAIR)
    pairs = pairs.reindex(pd.MultiIndex.from_tuples(sorted({*pairs.index, *guilty, *suspected}), names=_PAIR))
    pairs = pairs.fillna(
        {"signal": Signal.LATENCY.value, "activations": 1, "resource": "", "effective_overlaps": 0.0}
    )
    is_found = pairs["verdict"].eq(Verdict.FOUND).to_numpy()
    is_cleared = pairs["verdict"].eq(Verdict.CLEARED).to_numpy()
    is_blamed = is_found | pairs["verdict"].eq(Verdict.SUSPECTED).to_numpy()
    is_related = pairs["reason"].eq(Reason.CALLS).to_numpy()
    returning = {pair for pair, cases in guilty.items() if _has_returned([incident for incident, _ in cases])}

    def among(keys: set[tuple[str, str]]) -> np.ndarray:
        return np.array([pair in keys for pair in pairs.index], bool)

    # A later rule overrides an earlier one.
    rules = {
        Reason.UNEXPLAINED_INCIDENT: among(undecided) & is_cleared,
        Reason.SYMPTOM: among(excused - guilty.keys()) & is_blamed & pairs["resource"].eq("disk").to_numpy(),
        Reason.INCIDENT_SUSPECT: (among(suspected) | (among(hinted) & ~is_cleared & ~is_related)) & ~is_blamed,
        Reason.INCIDENT: among(set(guilty)) & ~is_found,
        Reason.REPEATED_INCIDENTS: among(returning) & ~is_found,
    }
    for reason, applies in rules.items():
        pairs.loc[applies, ["reason", "verdict", "status"]] = [
            reason.value,
            reason.verdict.value,
            reason.status.value,
        ]
        pairs.loc[applies, ["slowdown", "low", "high", "probability", "remote_slowdown", "added_wait"]] = np.nan
    for pair in pairs.index[rules[Reason.REPEATED_INCIDENTS]]:
        last, _ = guilty[pair][-1]
        pairs.loc[pair, "slowdown"] = np.median([_measure_slowdown(victim) for _, victim in guilty[pair]])
        pairs.loc[pair, "resource"] = _PROFILE_RESOURCES.get(str(last.resource), str(last.resource))
    return from_frame(pairs.reset_index(), WINDOW_ESTIMATES)


def _has_returned(incidents: Sequence[Incident]) -> bool:
    """Return whether one incident began after another had ended."""
    return max(incident.start for incident in incidents) > min(incident.last_seen for incident in incidents)


def _measure_slowdown(victim: IncidentVictim) -> float:
    usual_s, slow_s = victim.latency_s or (0.0, 0.0)
    usual_wait, wait = victim.wait_share or (0.0, 0.0)
    slowdown = slow_s / usual_s - 1 if usual_s else wait - usual_wait
    is_disrupted = victim.disruptions or victim.failed_requests or victim.failed_probes
    return max(slowdown, DISRUPTION_SLOWDOWN) if is_disrupted else slowdown
