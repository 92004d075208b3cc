"""Recognise the causes that have ended by themselves, so that nothing is left to change."""

import re
from datetime import datetime, timedelta
from typing import Final

from diagnosis.facts.circumstances import History
from featurestore.records.findings import Finding, SlowRollout
from pipeline.workload_names import WorkloadName

#: The kinds of workloads that nothing starts again, and their names in a sentence.
_ONE_OFF_KINDS: Final = {"job": "Job", "pod": "pod"}


def describe_finished_job(
    finding: Finding,
    history: History,
    earlier: Finding | None,
    first_seen: datetime | None,
    *,
    is_finished: bool | None,
) -> str:
    """Say so if the aggressor is a Job or a bare pod whose single run has ended. A CronJob is never one.

    `is_finished` is what the API says of the Job now. Missing samples alone do not show that a Job has finished.
    """
    aggressor = finding.subject.aggressor
    kind = _ONE_OFF_KINDS.get(WorkloadName.parse(aggressor).kind)
    is_job = WorkloadName.parse(aggressor).kind == "job"
    if kind is None or (is_job and not is_finished):
        return ""
    rows = history.rows(aggressor)
    sentence = f"The culprit is a {kind} that has finished, and no other run of it is known."
    if rows.empty:  # Its run is older than the windows.
        return sentence if earlier and earlier.obstacle == sentence else ""
    first_seen = earlier.first_seen if earlier else first_seen
    lives = rows.groupby("pod")["time"].agg(["min", "max"])
    gap = timedelta(seconds=2 * rows["seconds"].max())
    has_pause = rows["time"].diff().max() > gap
    is_one_run = lives["min"].max() <= lives["max"].min() and not has_pause
    # A Job with a generated name, such as a CI build, is one of a series.
    own_pod = rf"(.*/)?{re.escape(WorkloadName.parse(aggressor).name)}(-\d{{1,3}})?-\w{{5}}"
    is_one_off = all(re.fullmatch(own_pod, pod) for pod in lives.index)
    has_ended = (is_finished and is_one_off) or lives["max"].max() + gap < history.last_time
    ran_before = first_seen is not None and first_seen + gap < lives["min"].min()
    return sentence if is_one_run and has_ended and not ran_before else ""


def describe_ended_rollout(finding: Finding, history: History) -> str:
    """Say so if a workload has run on after the time for which its last slow revision is blamed."""
    if not isinstance(finding, SlowRollout) or not finding.revisions:
        return ""
    rows = history.rows(finding.victim)
    if (rows.loc[rows["requests"] > 0, "time"] >= finding.revisions[-1].end).any():
        return "A rollout counts as a cause only while its latency lasts, and for at most a day."
    return ""
