"""Count the broken rules in generated histories. ``COLOCATION_HISTORY_SEEDS=200:400`` selects other histories."""

import os
import tempfile
import traceback
from collections import Counter
from pathlib import Path

from benchmarks.histories.checks import RULES, add_variants, find_violations, observe
from benchmarks.reporting import Figure, require_programs
from jobs.runtime import logs
from testbed.sketches.generator import History, draw_history

_CRASH = "no exception"


def run(scale: float) -> list[Figure]:
    """Check 200 histories, and print each violation with its seed and stories."""
    require_programs("prometheus", "promtool")
    logs.configure(logs.LEVELS["error"])
    bounds = os.environ.get("COLOCATION_HISTORY_SEEDS", f"0:{max(round(200 * scale), 1)}")
    seeds = range(*map(int, bounds.split(":")))
    broken = Counter[str]()
    for history in map(draw_history, seeds):
        if violations := _check(history):
            broken.update(violations.keys())
            lines = [f"  {rule}: {sentence}" for rule, sentences in violations.items() for sentence in sentences]
            print(history, *lines, sep="\n", flush=True)
    return [
        Figure(name, broken[name], f"of {len(seeds)} broken", goal="0", met=not broken[name], note=f"seeds {bounds}")
        for name in (*(rule.__name__ for rule in RULES), _CRASH)
    ]


def _check(history: History) -> dict[str, list[str]]:
    with tempfile.TemporaryDirectory() as home:
        try:
            truth, outputs = observe(history, Path(home))
            return find_violations(truth, add_variants(history, Path(home), outputs))
        except Exception:  # The other histories are still worth checking.
            return {_CRASH: [traceback.format_exc()]}
