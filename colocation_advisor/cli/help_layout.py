"""The layout of ``--help``: options under headings, and placeholders such as PATH instead of Python's types."""

import re
from collections import defaultdict
from typing import Any, Final

from typer.core import TyperCommand

#: The placeholder for each type that Typer prints. Other options are named after themselves: ``--cluster CLUSTER``.
_PLACEHOLDERS: Final = {"path": "PATH", "int": "N", "float": "NUMBER"}
#: Typer prints the bounds of a number as a formula, such as ``[default: 1; 1<=x<=90]``.
_FORMULA: Final = r"[\d.<=]*x[<>=]+[\d.]+"
_BOUNDS: Final = re.compile(f"; {_FORMULA}|{_FORMULA}; |  \\[{_FORMULA}\\]")


class PanelCommand(TyperCommand):
    """A command that lists each option under its `rich_help_panel`. Typer can do that only with rich."""

    def format_options(self, ctx: Any, formatter: Any) -> None:
        """Write the arguments and the options."""
        sections = defaultdict(list)
        for parameter in sorted(self.get_params(ctx), key=lambda parameter: not _is_argument(parameter)):
            heading = "Arguments" if _is_argument(parameter) else getattr(parameter, "rich_help_panel", None)
            if record := describe_parameter(parameter, ctx):
                sections[heading or "Options"].append(record)
        for heading, records in sections.items():
            with formatter.section(heading):
                formatter.write_dl(records)

    def collect_usage_pieces(self, ctx: Any) -> list[str]:
        """Return the words of the usage line that follow the command's name."""
        pieces = ["[OPTIONS]"]
        for argument in filter(_is_argument, self.get_params(ctx)):
            name = _name_argument(argument)
            pieces.append(name if argument.required else f"[{name}]")
        return pieces


def describe_parameter(parameter: Any, context: Any) -> tuple[str, str] | None:
    """Return the syntax and the description of an argument or option, or None if it is hidden."""
    record = parameter.get_help_record(context)
    if record is None:
        return None
    syntax, description = record
    if _is_argument(parameter):
        syntax = _name_argument(parameter)
    elif match := re.search("<(.*)>$", syntax):
        syntax = syntax[: match.start()] + _choose_placeholder(match[1], parameter)
    return syntax, _BOUNDS.sub("", description)


def _is_argument(parameter: Any) -> bool:
    return bool(parameter.param_type_name == "argument")


def _name_argument(argument: Any) -> str:
    name: str = (argument.metavar or argument.name).upper()
    return f"{name}..." if argument.nargs == -1 else name


def _choose_placeholder(type_name: str, option: Any) -> str:
    if "|" in type_name:  # A list of choices.
        return type_name
    for word in re.findall(r"\w+", type_name.lower()):
        if word in _PLACEHOLDERS:
            return _PLACEHOLDERS[word]
    long_name: str = max(option.opts, key=len)
    return long_name.removeprefix("--").replace("-", "_").upper()
