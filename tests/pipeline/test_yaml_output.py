"""Label values stay strings for kubectl, which reads these as booleans or numbers unless they are quoted."""

import pytest

from pipeline.yaml_output import dump_yaml


@pytest.mark.parametrize("text", ["y", "N", "1e3", "089", "0o17", "0XF", "1_0e3", "on"])
def test_ambiguous_keys_and_values_are_quoted(text: str) -> None:
    assert dump_yaml({text: text, "cpu": "250m"}) == f"'{text}': '{text}'\ncpu: 250m\n"
