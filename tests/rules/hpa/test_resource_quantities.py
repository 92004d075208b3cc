"""Tests that HPA amounts follow the same quantity grammar as the pipeline."""

import pytest

from pipeline.errors import BadInput
from pipeline.objects import quantity
from rules.hpa import resource_quantities


@pytest.mark.parametrize(
    ("text", "size"), [("1k", 1000), ("1Ki", 1024), ("256Mi", 256 << 20), ("129e6", 129_000_000)]
)
def test_valid_quantity_has_same_value_everywhere(text: str, size: int) -> None:
    assert quantity.parse_amount("memory", text) == size
    assert resource_quantities.parse_amount("memory", text, None, "requests") == size
    assert resource_quantities.parse_manifest_quantity("memory", text, "requests") == size


@pytest.mark.parametrize("text", ["1K", "1ki", "256MB", "-1Gi"])
def test_invalid_quantity_is_rejected_everywhere(text: str) -> None:
    with pytest.raises(BadInput, match="not a quantity"):
        quantity.parse_amount("memory", text)
    with pytest.raises(resource_quantities.WrongType, match="not a quantity"):
        resource_quantities.parse_amount("memory", text, None, "requests")
    with pytest.raises(BadInput, match="not a quantity"):
        resource_quantities.parse_manifest_quantity("memory", text, "requests")
