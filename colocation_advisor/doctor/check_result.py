"""The result of a doctor check."""

from dataclasses import dataclass
from typing import Final, Literal

Verdict = Literal["ok", "warning", "failed"]


@dataclass(frozen=True, slots=True)
class CheckResult:
    """Result of one check.

    `said` describes what was observed, and `fix` how to resolve a warning or failure. `snippet` is the YAML for that.
    `reason` is the error code of a request that failed.
    """

    cluster: str
    source: str
    check: str
    verdict: Verdict
    said: str
    fix: str = ""
    snippet: str = ""
    reason: str = ""


PRESSURE_FIX: Final = "optional: pressure needs cgroup v2 and a kernel with psi=1"
