import pytest

from pipeline.workload_names import WorkloadName


@pytest.mark.parametrize(
    ("text", "parts", "short"),
    [
        ("shop/deployment/cart", ("shop", "deployment", "cart"), "shop/cart"),
        ("guest/resize", ("guest", "", "resize"), "guest/resize"),
        ("db", ("", "", "db"), "db"),
    ],
)
def test_names_with_three_two_and_one_part(text: str, parts: tuple[str, str, str], short: str) -> None:
    name = WorkloadName.parse(text)
    assert (name, name.without_kind, str(name)) == (parts, short, text)
