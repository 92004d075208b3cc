"""The short names of workloads, such as ``shop/web`` for ``shop/deployment/web``."""

from collections import Counter, defaultdict
from collections.abc import Iterable
from difflib import get_close_matches
from typing import Final

from pipeline.objects.workloads import omit_kind
from pipeline.workload_names import WorkloadName

_MAX_SUGGESTIONS: Final = 3


def omit_kinds(names: set[str]) -> dict[str, str]:
    """Map each workload name to ``namespace/name``, or to itself if it would be ambiguous without its kind."""
    short = {name: omit_kind(name) for name in names}
    counts = Counter(short.values())
    for name in names:
        if counts[short[name]] > 1:
            short[name] = name
    return short


def suggest_workloads(name: str, workloads: Iterable[str]) -> str:
    """Return the advice for an unknown name: "did you mean shop/checkout?" for ``checkout``."""
    spellings = defaultdict(list)
    for full, short in sorted(omit_kinds(set(workloads)).items()):
        parts = WorkloadName.parse(full)
        for spelling in (full, parts.without_kind, parts.name):
            spellings[spelling].append(short)
    closest = [short for spelling in get_close_matches(name[:253], spellings, 1) for short in spellings[spelling]]
    if not closest:
        return "use namespace/name or namespace/kind/name"
    return f"did you mean {' or '.join(sorted(set(closest))[:_MAX_SUGGESTIONS])}?"
