"""Whatever the cause and the harm, a title is one sentence without brackets, and the details keep the rest."""

import random
import re

import msgspec
import pytest

from diagnosis.problems.grouping import list_problems
from featurestore.records.causes import CAUSES, Cause, Crowd
from featurestore.records.finding_parts import (
    Fact,
    FactKind,
    FindingState,
    Harm,
    PodConflict,
    Severity,
    WorstOccurrence,
    WorstTimes,
)
from featurestore.records.findings import RECORDS, Finding, Findings
from featurestore.records.incidents import REREADING, STARTING, HarmKind, IncidentConsumer, IncidentVictim
from pipeline.workload_names import FOREIGN_WORKLOAD
from tests.support.services.sample_findings import UNTIL

REMARK = "only info, because its latency did not rise"
FACT = "its busiest pod used 97 % of a limit (2 of 2.06 GiB)"
HOG = IncidentConsumer("batch/hog", 0.9, 1.0, 5.0, runs=4)
#: The values of each field. A record gets those that it has.
VALUES = {
    "aggressor": ["batch/hog", "shop/web", f"{FOREIGN_WORKLOAD} (0a1b2c3d)"],
    "node": ["n1"],
    "detail": ["it was full"],
    "resource": ["", "cpu", "disk", "memory"],
    "origin": ["", REREADING, STARTING],
    "slowdown": [None, 0.5],
    "harm": [Harm(), Harm(kills=2), Harm(errors=9), Harm(wait_s=3), Harm(request_s=9)],
    "worst_times": [None, WorstTimes(seconds=90, latency_s=(0.0015, 0.4), remark=REMARK)],
    "severity": list(Severity),
    "state": [FindingState.ACTIVE, FindingState.ACTIVE, FindingState.WITHDRAWN],
    "fact": [None, *(Fact(kind, FACT) for kind in FactKind)],
    "periods": [[], [(UNTIL, UNTIL)] * 2],
    "suspects": [[], ["batch/a"], ["batch/a", "batch/b", "batch/c"]],
    "members": [[], ["batch/a", "batch/b", "batch/c"]],
    "underrequested": [[], ["batch/a"]],
    "source": ["", *Crowd],
    "full_at": [None, (8, 16)],
    "is_in_crowd": [False, False, True],
    "within_pod": [None, None, PodConflict("scan", []), PodConflict("scan", ["mail"])],
    "worst": [
        None,
        WorstOccurrence(node="n1", culprit=HOG, injury=IncidentVictim(workload="w", harm=[HarmKind.LATENCY])),
    ],
    "path": [["shop/web", "shop/db"]],
    "origin_cause": [None, Cause.ROLLOUT, Cause.SLOW_NODE, Cause.MEMORY_LIMIT],
}


def draw_finding(cause: Cause, rng: random.Random) -> Finding:
    record = RECORDS[cause]
    required = {field.name: "" for field in msgspec.structs.fields(record) if field.required}
    drawn = {name: rng.choice(values) for name, values in VALUES.items() if name in record.__struct_fields__}
    if "{resource}" in CAUSES[cause].sentence:  # Only a shortage has such a cause.
        drawn["resource"] = "disk"
    return record(**required | drawn | {"victim": "shop/web"})


@pytest.mark.parametrize("cause", RECORDS)
def test_a_title_is_one_sentence_without_brackets(cause: Cause) -> None:
    rng = random.Random(cause)
    for finding in (draw_finding(cause, rng) for _ in range(100)):
        [problem] = list_problems(Findings().with_causes([finding]), [finding])
        assert problem.title.endswith(".") and "shop/web" in problem.title
        assert not re.search(r"[()\[\]]|\. |,,|,[:.]|  ", problem.title)
        if finding.is_withdrawn:
            continue
        if getattr(finding, "fact", None) and not getattr(finding, "origin_cause", None):
            assert FACT in problem.details
        if finding.worst_times and finding.harm.request_s:
            assert REMARK in problem.details
