"""Feed scripted replies of a job's processing elements to the region operator's state machine: replay.py JOB_FILE."""

import sys
from datetime import UTC, datetime
from pathlib import Path

from colocation_advisor.demo.example_inputs import read_stream_job, run_region

region = read_stream_job(Path(sys.argv[1])).regions[0]
print(f"{'EVENT':45} {'STATE':11} MESSAGE TO THE PROCESSING ELEMENTS")
for event, outcome in run_region(region, datetime.now(UTC)):
    print(f"{event!s:45} {outcome.region.status.state.value:11} {' '.join(outcome.notification or ())}")

status = outcome.region.status
print(f"\nMean drain: {status.avg_drain_time_metric} ms. Mean reset: {status.avg_reset_time_metric} ms.")
