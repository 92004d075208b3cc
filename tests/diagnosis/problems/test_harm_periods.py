"""The times at which a problem did harm."""

from datetime import timedelta

import numpy as np
import pandas as pd
from msgspec.structs import replace

from diagnosis.problems.grouping import add_problems
from diagnosis.problems.periods import list_harm_periods
from featurestore.numeric.minutes import encode_minutes
from featurestore.records.finding_parts import Harm
from featurestore.records.findings import Findings, NoisyNeighbour
from featurestore.records.hourly_loss import HOUR, to_loss_table
from tests.support.services.sample_findings import UNTIL
from tests.support.services.sample_incidents import build_kill

MINUTE = timedelta(minutes=1)
START = UNTIL - HOUR


def test_a_slowdown_has_its_lossy_minutes_and_a_kill_its_incident() -> None:
    # The calm minutes hold 48 of 3,108 s, which is less than 5 %.
    by_minute = np.ones((1, 60))
    by_minute[0, [*range(10, 20), 40, 42]] = 255
    row = {"hour": START, "last_seen": UNTIL, "source": "windows", "cause": "neighbour", "request_s": by_minute.sum()}
    row |= {"victim": "web", "aggressor": "hog", "minutes": encode_minutes(by_minute)[0]}
    # Neither another culprit's row nor the hour of an incident's row counts.
    others = [
        {"aggressor": "job"},
        {"victim": "db", "aggressor": "leak", "resource": "memory", "source": "incidents"},
    ]
    loss = to_loss_table(pd.DataFrame([row, *(row | other | {"minutes": None} for other in others)]))
    incident = replace(build_kill(), start=START + 5 * MINUTE, last_seen=START + 5 * MINUTE)
    slowdown = NoisyNeighbour(victim="web", aggressor="hog", harm=Harm(request_s=3108))
    harm = Harm(kills=1, request_s=3108)
    kill = NoisyNeighbour(victim="db", aggressor="leak", resource="memory", harm=harm, incidents=[incident.id])
    # In three hours, a pause of less than 1.8 minutes is left out.
    findings = Findings(since=UNTIL - 3 * HOUR, until=UNTIL, findings=[slowdown, kill], incidents=[incident])

    periods = list_harm_periods(findings, add_problems(findings).problems, loss)

    minutes = {name: [[(at - START) / MINUTE for at in span] for span in spans] for name, spans in periods.items()}
    assert minutes == {slowdown.problem_id: [[10, 20], [40, 43]], kill.problem_id: [[5, 5]]}
