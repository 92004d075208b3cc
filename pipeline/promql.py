"""Building blocks for PromQL queries."""

import re
from typing import Final, NamedTuple

_SELECTOR: Final = re.compile(r'[a-zA-Z_:][\w:]*\s*(\{(?:[^{}"]|"(?:[^"\\]|\\.)*")*\})?')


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
    return f"{metric}{{{','.join(filter(None, (matcher.strip(', ') for matcher in matchers)))}}}"
