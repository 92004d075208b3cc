"""Write YAML whose strings kubectl and Helm also read as strings."""

import re
from typing import Any, Final

import yaml

#: Without its underscores, go-yaml reads such a text as a boolean or a number, although PyYAML may not.
_AMBIGUOUS: Final = re.compile(
    r"[yn]|[-+]?(0[box][-+]?[0-9a-f]+|([0-9]++\.?[0-9]*|\.[0-9]+)(e[-+]?[0-9]+)?)", re.IGNORECASE
)


class _Dumper(yaml.SafeDumper):
    pass


def _represent_string(dumper: _Dumper, text: str) -> yaml.ScalarNode:
    style = "'" if _AMBIGUOUS.fullmatch(text.replace("_", "")) else None
    return dumper.represent_scalar("tag:yaml.org,2002:str", text, style)


_Dumper.add_representer(str, _represent_string)


def dump_yaml(document: object, **options: Any) -> str:
    """Return a document as YAML, with its keys in their order. The options are those of `yaml.dump`."""
    return str(yaml.dump(document, Dumper=_Dumper, sort_keys=False, **options))
