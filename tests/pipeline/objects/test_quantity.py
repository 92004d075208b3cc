"""Tests of parsing Kubernetes quantities."""

from decimal import Decimal

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pipeline.errors import BadInput
from pipeline.objects.quantity import Quantity, parse_amount, parse_quantity


@pytest.mark.parametrize(
    ("text", "amount"),
    [
        ("129e6", 129_000_000.0),
        ("1E", 1e18),
        ("1E3", 1000.0),
        ("500k", 500_000.0),
        ("1024Ki", 1_048_576.0),
        ("128974848000m", 128_974_848.0),
        ("15890m", 15.89),
        ("0.5", 0.5),
        (".5", 0.5),
        ("5.", 5.0),
        ("1.5Gi", 1_610_612_736.0),
        ("29222Mi", 30_641_487_872.0),
        ("100n", 1e-7),
        ("250u", 2.5e-4),
        ("+3", 3.0),
        ("0", 0.0),
        ("1Ei", 2.0**60),
        (2, 2.0),
        (0.25, 0.25),
    ],
)
def test_valid_quantity_is_in_base_units(text: object, amount: float) -> None:
    assert parse_amount("cpu", text) == pytest.approx(amount, rel=1e-15, abs=0)


@pytest.mark.parametrize(
    "text",
    ["", " ", "16g", "1 Gi", " 1Gi", "1Gi ", "NaN", "nan", "Infinity", "-Infinity", "inf", "-1", "-1Gi", "1Kii",
     "1K", "1.5K",
     "1ki", "1mi", "1_000", "0x10", "e6", "Gi", ".", "1,5", "١", None, True, [], float("nan"), float("inf"),
     -1, 10**400],
)  # fmt: skip
def test_invalid_quantity_error_names_field(text: object) -> None:
    with pytest.raises(BadInput, match=r"status\.capacity\.memory") as caught:
        parse_amount("status.capacity.memory", text)
    assert "\n" not in str(caught.value)


def test_error_is_short_and_not_cached() -> None:
    for field in ("a", "b"):
        with pytest.raises(BadInput, match=f"^{field}: ") as caught:
            parse_amount(field, "9" * 400 + "x")
        assert len(str(caught.value)) < 160


@given(st.integers(0, 10**12), st.sampled_from([("", 1), ("k", 10**3), ("M", 10**6), ("Ki", 2**10), ("Mi", 2**20)]))
def test_suffix_multiplies_integer(number: int, suffix: tuple[str, int]) -> None:
    assert parse_amount("memory", f"{number}{suffix[0]}") == float(number * suffix[1])


def test_parse_quantity_is_exact_and_reports_suffix() -> None:
    assert parse_quantity("100m") == Quantity(Decimal("0.1"), "m")
    assert parse_quantity("1k") == Quantity(Decimal(1000), "k")
    assert parse_quantity("2e3") == Quantity(Decimal(2000), "e3")
    assert parse_quantity("9007199254740993") == Quantity(Decimal(2**53 + 1), "")
    assert parse_quantity("1K") is None


def test_an_amount_that_the_api_server_accepts_is_capped() -> None:
    assert parse_amount("limit", "1e999") == parse_amount("limit", "1e9999999") == 2**62


def test_a_long_quantity_cannot_hide_a_pod() -> None:
    assert parse_amount("cpu", "1" * 1001) == 2**62
    assert parse_amount("cpu", "0" * 1001 + "500m") == 0.5


@pytest.mark.parametrize(
    ("text", "cores"),
    [("1e" + "0" * 5000, 1), ("1e-4294967296", 1), ("1e4294967293", 0.001)],
    ids=["zeros", "negative", "positive"],
)
def test_exponents_have_32_bits_as_in_kubernetes(text: str, cores: float) -> None:
    assert parse_amount("cpu", text) == cores
