"""Building blocks for PromQL queries."""

import json
import re
from collections.abc import Iterable
from typing import Final, NamedTuple

_PLAIN_NAME: Final = re.compile(r"[a-zA-Z_:][\w:]*", re.ASCII)
_SELECTOR: Final = re.compile(r'(?:[a-zA-Z_:][\w:]*)?\s*(\{(?:[^{}"]|"(?:[^"\\]|\\.)*")*\})?')


class Counter(NamedTuple):
    """PromQL for cumulative counters.

    Attributes:
        promql: A series selector, or any other expression that returns cumulative values.
        function: For a native histogram, ``histogram_count`` or ``histogram_sum``.
    """

    promql: str
    function: str = ""

    @property
    def is_selector(self) -> bool:
        """Whether `promql` selects stored series, whose samples have their original timestamps."""
        return _SELECTOR.fullmatch(self.promql.strip()) is not None


def build_selector(metric: str, *matchers: str) -> str:
    """Build a series selector from a metric name and label matchers, ignoring empty matchers."""
    if metric and not _PLAIN_NAME.fullmatch(metric):
        matchers = (f"__name__={quote_string(metric)}", *matchers)
        metric = ""
    return f"{metric}{{{join_matchers(*matchers)}}}"


def join_matchers(*matchers: str) -> str:
    """Join label matchers with commas, ignoring empty ones."""
    return ",".join(filter(None, (matcher.strip(", ") for matcher in matchers)))


def quote_string(text: str) -> str:
    """Return a string literal."""
    return json.dumps(text, ensure_ascii=False)


def quote_label(name: str) -> str:
    """Quote a label name such as ``http.route``, as Prometheus 3 requires."""
    return name if _PLAIN_NAME.fullmatch(name) else quote_string(name)


def join_labels(names: Iterable[str]) -> str:
    """Return the distinct label names for a ``by`` clause."""
    return ", ".join(map(quote_label, dict.fromkeys(names)))


def match_any(label: str, values: Iterable[str]) -> str:
    """Build a matcher for any of the values. An unusual character in a value matches every character."""
    patterns = (
        re.sub(r"[^\w/:-]", lambda found: "[.]" if found[0] == "." else ".", value, flags=re.ASCII)
        for value in sorted(values)
    )
    return f'{quote_label(label)}=~"{"|".join(patterns)}"'
