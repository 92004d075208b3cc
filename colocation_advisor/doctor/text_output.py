"""Format the results of ``colocate doctor`` for people."""

from collections.abc import Sequence
from typing import Final

from colocation_advisor.doctor.check_result import CheckResult
from colocation_advisor.doctor.learnability import VERDICT_CHECK
from jobs.runtime.text_wrapping import wrap_text

_ORDER: Final = ("failed", "warning", "ok")
_INDENT: Final = 9


def render_findings(findings: Sequence[CheckResult]) -> str:
    """List the checks with their fixes, failures first, and end with the verdict on what can be learned."""
    checks = [finding for finding in findings if finding.check != VERDICT_CHECK]
    several_clusters = len({check.cluster for check in checks if check.cluster}) > 1
    lines = []
    for check in sorted(checks, key=lambda check: _ORDER.index(check.verdict)):
        cluster = f" (cluster {check.cluster})" if several_clusters and check.cluster else ""
        lines.append(wrap_text(f"{check.source} {check.check}{cluster}: {check.said}", check.verdict.ljust(_INDENT)))
        if check.fix:
            lines.append(wrap_text(check.fix, " " * _INDENT + "Fix: "))
        if check.snippet:  # It is neither wrapped nor indented, so that it can be copied.
            lines += ["", check.snippet]
    for verdict in (finding for finding in findings if finding.check == VERDICT_CHECK):
        cluster = f" for cluster {verdict.cluster}" if verdict.cluster else ""
        sentences = verdict.said.replace(". Cannot", ".\nCannot").splitlines()
        sentences += [f"Next step: {verdict.fix}."] if verdict.fix else []
        lines += ["", wrap_text(f"Summary{cluster}: {verdict.verdict}")]
        lines += [wrap_text(sentence, "  ") for sentence in sentences]
    return "\n".join(lines)
