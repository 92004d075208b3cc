"""The formats of times, durations, percentages, quantities and lists in all text for people."""

from collections.abc import Mapping, Sequence
from datetime import datetime

#: The short name of each workload.
Names = Mapping[str, str]


def format_minute(at: datetime) -> str:
    """Format a timestamp as ``YYYY-MM-DD HH:MM``, without a time zone."""
    return f"{at.date()} {at:%H:%M}"


def format_number(value: float) -> str:
    """Format a number with three significant digits, without rounding its integer part: 0.0123, 28.9, 1,536."""
    return f"{value:.3g}" if abs(value) < 999.5 else f"{value:,.0f}"


def format_two_digits(value: float) -> str:
    """Format a positive number like `format_number`, with two significant digits: 0.012, 2.9, 1,536."""
    return f"{value:,.0f}" if value >= 9.95 else f"{value:.2g}"


def format_duration(seconds: float) -> str:
    """Format a duration in one unit: "850 ms", "42 s", "20 min", "2.1 h", "7 d"."""
    if seconds <= 0:
        return "0 s"
    for unit, length, limit in (("ms", 0.001, 1), ("s", 1, 100), ("min", 60, 6000), ("h", 3600, 172_800)):
        if seconds < limit:
            return f"{format_two_digits(seconds / length)} {unit}"
    return f"{format_two_digits(seconds / 86_400)} d"


def format_duration_change(before_s: float, after_s: float) -> str:
    """Format two durations, with their unit once if it is the same: "8 → 28 ms"."""
    after = format_duration(after_s)
    _, unit = after.split()
    before = format_duration(before_s).removesuffix(f" {unit}")
    return f"{before} → {after}"


def format_share(share: float | None) -> str:
    """Format a share of requests in whole percent."""
    if share is None:
        return "-"
    if 0 < share < 0.005:
        return "<1 %"
    return f"{100 * share:.0f} %"


def format_percent(share: float, *, sign: bool = False) -> str:
    """Format a fraction as a percentage, with one decimal below 100 % unless it is zero: "12.3 %", "5 %"."""
    decimals = 1 if abs(share) < 1 else 0
    number = f"{100 * share:{'+' if sign else ''}.{decimals}f}".removesuffix(".0")
    return "0 %" if number in ("-0", "+0") else f"{number} %"


def format_slowdown(slowdown: float) -> str:
    """Format an estimate in detail, like `format_percent` with a sign: 0.123 becomes "+12.3 %"."""
    return format_percent(slowdown, sign=True)


def format_change(slowdown: float | None) -> str:
    """Format a relative change in whole percent, with its sign: 0.784 becomes "+78 %"."""
    return "-" if slowdown is None else f"{round(100 * slowdown):+,} %"


def format_cores(cores: float) -> str:
    """Format an amount of CPU as a Kubernetes quantity: "250m", "2"."""
    millicores = round(1000 * cores)
    return f"{millicores}m" if millicores % 1000 else str(millicores // 1000)


def format_mebibytes(amount: float) -> str:
    """Format bytes as a Kubernetes quantity: "2304Mi"."""
    return f"{amount / 2**20:.0f}Mi"


def format_bytes(amount: float) -> str:
    """Format a number of bytes: "0.5 MiB", "771 MiB", "29.5 GiB"."""
    if amount >= 1000 * 2**20:
        return f"{format_number(amount / 2**30)} GiB"
    return f"{format_two_digits(round(amount / 2**20, 1))} MiB"


def count_noun(count: int, noun: str) -> str:
    """Format a count with its noun: "1 node", "1,200 nodes"."""
    return f"{count:,} {noun}{'' if count == 1 else 's'}"


def format_lost(seconds: float) -> str:
    """Format a time that is summed over requests or pods. It can exceed its period, so it is never given in days."""
    return format_duration(seconds) if seconds < 86_400 else f"{seconds / 3600:,.0f} h"


def join_names(names: Sequence[str], limit: int, separator: str = ", ") -> str:
    """Join at most `limit` names, and count the rest."""
    text = separator.join(names[:limit])
    omitted = len(names) - limit
    if omitted > 0:
        text += f" and {omitted:,} more"
    return text


def join_workloads(workloads: Sequence[str], names: Names, limit: int) -> str:
    """Apply `join_names` to the short names of workloads."""
    short_names = [names.get(workload, workload) for workload in workloads]
    return join_names(short_names, limit)


def capitalize(text: str) -> str:
    """Capitalise the first letter and leave the others as they are."""
    return text[:1].upper() + text[1:]
