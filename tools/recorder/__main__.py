"""Run the sessions that are missing in a directory, then write the recording."""

import argparse
import sys
import time
from pathlib import Path
from typing import Any

from pipeline.errors import BadInput
from tools.recorder import assemble, plan, session
from tools.recorder.functions import FUNCTIONS


def main(arguments: list[str] | None = None) -> int:
    """Return 0 if the recording is complete, 3 if sessions remain, or 2 for invalid input."""
    parser = argparse.ArgumentParser(prog="python -m tools.recorder", description=__doc__)
    parser.add_argument("--out", type=Path, required=True, help="directory of the recording")
    parser.add_argument("--minutes", type=float, default=60.0, help="time after which no new session starts")
    parser.add_argument("--functions", default=",".join(FUNCTIONS), help="comma-separated function names")
    parser.add_argument("--repeats", type=int, default=plan.REPEATS, help="how often each pair is recorded")
    parser.add_argument("--scale", type=float, default=1.0, help="factor on the length of each session")
    parser.add_argument("--seed", type=int, default=1, help="random seed for the plan and the invocation sizes")
    parser.add_argument("--foreign", type=float, default=0.02, help="CPU share that other programs may use")
    parser.add_argument("--scratch", type=Path, help="directory for the disk workloads (default: DIR)")
    options = parser.parse_args(arguments)
    try:
        return record(options)
    except BadInput as error:
        sys.stderr.write(f"{error}\n")
        return 2


def record(options: argparse.Namespace) -> int:
    """Run the missing sessions. When none remain, write the recording."""
    names = options.functions.split(",")
    for name in names:
        if name not in FUNCTIONS:
            raise BadInput(f"--functions: {name!r} is not one of {', '.join(FUNCTIONS)}")
    planned = plan.plan_sessions(names, options.repeats)
    sessions_directory = options.out / "sessions"
    scratch = options.scratch or options.out / "scratch"
    for directory in (sessions_directory, scratch):
        directory.mkdir(parents=True, exist_ok=True)
    deadline = time.monotonic() + options.minutes * 60
    missing = [entry for entry in planned if not (sessions_directory / f"{entry.key}.json.gz").exists()]
    for number, entry in enumerate(missing, len(planned) - len(missing) + 1):
        recorded = _record_undisturbed(entry, options, scratch, deadline)
        if recorded is None:
            sys.stdout.write(
                f"{number - 1} of {len(planned)} sessions are recorded; run the command again to record the rest\n"
            )
            return 3
        assemble.write_json(sessions_directory / f"{entry.key}.json.gz", recorded)
        sys.stdout.write(f"{number}/{len(planned)} {entry.key}\n")
        session.sync_disks(0.05)
    assemble.write_recording(
        options.out, [assemble.read_json(sessions_directory / f"{entry.key}.json.gz") for entry in planned]
    )
    return 0


def _record_undisturbed(
    planned: plan.Session, options: argparse.Namespace, scratch: Path, deadline: float
) -> dict[str, Any] | None:
    """Repeat a session until the machine stays otherwise idle. Return None at the deadline."""
    parts = plan.draw_schedules(planned, options.seed, options.scale)
    rejected = 0
    while time.monotonic() < deadline:
        recorded = session.record(planned, parts, options.seed, scratch)
        if recorded["foreign"] <= options.foreign:
            return {**recorded, "rejected": rejected, "seed": options.seed, "scale": options.scale}
        rejected += 1
        sys.stdout.write(f"{planned.key}: other programs used {recorded['foreign']:.1%} of the CPU; retrying\n")
        session.sync_disks(0.5)
    return None


if __name__ == "__main__":
    raise SystemExit(main())
