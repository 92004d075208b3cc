"""The entry point of ``colocate``: global options, command registration and error handling."""

import importlib
import io
import os
import re
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Annotated, Any, get_type_hints

import typer
from typer.core import TyperCommand, TyperGroup

from colocation_advisor.cli.common import EXIT_BAD_INPUT, EXIT_OK, EXIT_PARTIAL, warn
from colocation_advisor.cli.help_examples import add_examples, walk_commands
from colocation_advisor.cli.help_layout import PanelCommand
from pipeline.errors import BadInput, ColocationError, TemporaryError
from pipeline.process.cpu_limit import limit_thread_pools
from pipeline.process.heap import collect_garbage_rarely
from pipeline.process.optional_imports import hide_module

_PROGRAM = "colocate"
_HELP_OPTIONS = ["-h", "--help"]
_EXIT_INTERRUPTED = 130

_COMMANDS_BY_MODULE = {
    "scan": ("scan", "helm-values"),
    "collect": ("collect",),
    "learn": ("learn", "import", "doctor"),
    "recommend": ("recommend",),
    "show": ("findings", "interference", "workloads", "nodes", "decisions"),
    "serve": ("serve", "demo"),
    "trial": ("trial",),
    "streams": ("streams",),
    "hpa": ("hpa",),
    "disks": ("disks",),
    "export": ("export", "sql"),
    "backup": ("store",),
}
_COMMANDS_BY_HEADING = {
    "Get started": ("scan", "demo", "doctor"),
    "Keep a history": ("collect", "import", "learn", "export", "store"),
    "Inspect the results": ("findings", "interference", "workloads", "nodes", "decisions", "sql"),
    "Place pods": ("recommend", "helm-values", "serve", "trial"),
    "Plan for special requirements": ("hpa", "streams", "disks"),
}


class _RootGroup(TyperGroup):
    """Lists the commands under headings. Typer can do that only with rich."""

    def format_commands(self, ctx: Any, formatter: Any) -> None:
        width = max(map(len, self.commands))
        for heading, names in _COMMANDS_BY_HEADING.items():
            with formatter.section(heading):
                formatter.write_dl(
                    [(name.ljust(width), self.commands[name].get_short_help_str(80)) for name in names]
                )


def create_app(command: str = "") -> typer.Typer:
    """Create the application. If `command` names a command, load only its module, because the others take time."""
    app = typer.Typer(
        cls=_RootGroup,
        name=_PROGRAM,
        help="Find out which workloads slow each other down on a node, and recommend where new pods should run.",
        no_args_is_help=True,
        pretty_exceptions_enable=False,
        rich_markup_mode=None,  # Importing rich would double the time that --help takes.
        context_settings={"help_option_names": _HELP_OPTIONS},
    )
    app.callback()(root)
    selected = [module for module, commands in _COMMANDS_BY_MODULE.items() if command in commands]
    for module in selected or _COMMANDS_BY_MODULE:
        importlib.import_module(f"colocation_advisor.cli.commands.{module}").register(app)
    _set_help_layout(app)
    return app


def _set_help_layout(group: typer.Typer) -> None:
    for command in group.registered_commands:
        if command.cls is TyperCommand:
            command.cls = PanelCommand
    for subgroup in group.registered_groups:
        assert subgroup.typer_instance is not None
        _set_help_layout(subgroup.typer_instance)


def _print_version(requested: bool) -> None:
    if requested:
        from importlib.metadata import version

        typer.echo(version("colocation-advisor"))
        raise typer.Exit


def root(
    context: typer.Context,
    config: Annotated[
        Path | None,
        typer.Option(
            "--config",
            "-c",
            metavar="FILE",
            help="settings file, before or after the command; default: $COLOCATE_CONFIG, or colocate.toml if present",
        ),
    ] = None,
    verbose: Annotated[bool, typer.Option("--verbose", "-v", help="write log messages to standard error")] = False,
    _: Annotated[
        bool, typer.Option("--version", callback=_print_version, is_eager=True, help="print the version")
    ] = False,
) -> None:
    """Handle the options that apply to all commands."""
    context.obj = config
    for _name, command in walk_commands(context.command):
        command.callback = _with_logging(_rejecting_urls(command.callback, command.params), verbose)


def _rejecting_urls(callback: Callable[..., object], parameters: Sequence[Any]) -> Callable[..., object]:
    """Keep a URL such as s3://bucket from being taken for a local directory named "s3:"."""

    def run(**values: object) -> object:
        types = get_type_hints(callback)
        for parameter in parameters:
            is_path = types.get(parameter.name) in (Path, Path | None)
            if is_path and re.match(r"\w\w+:/", str(values.get(parameter.name))):
                raise BadInput(f"{parameter.opts[0]}: must be a local path, not a URL")
        return callback(**values)

    return run


def _with_logging(callback: Callable[..., object], verbose: bool) -> Callable[..., object]:
    """Configure logging only when the command runs, because the import is slow and --help does not need it."""

    def run(*args: object, **kwargs: object) -> object:
        with hide_module("rich"):  # structlog would load it for a style of tracebacks that we do not use.
            from jobs.runtime import logs

        logs.configure(logs.LEVELS["info" if verbose else "warning"])
        return callback(*args, **kwargs)

    return run


def main(arguments: Sequence[str] | None = None) -> int:
    """Run a command and return its exit code. Errors that the user can fix are printed as one line."""
    limit_thread_pools()
    collect_garbage_rarely()
    os.umask(0o077)  # Files hold secrets or the history of all tenants. Child processes inherit the mask.
    try:
        _reopen_closed_streams()
        if isinstance(sys.stdout, io.TextIOWrapper):
            # Windows encodes redirected output in a code page that lacks characters of the reports, such as arrows.
            sys.stdout.reconfigure(encoding="utf-8", errors=sys.stdout.errors)
        config, others = _split_config(sys.argv[1:] if arguments is None else arguments)
        command = add_examples(typer.main.get_command(create_app(others[0] if others else "")))
        args = [*config, *others]
        code = (
            EXIT_OK if _print_help(command, args) else command(args=args, prog_name=_PROGRAM, standalone_mode=False)
        )
        sys.stdout.flush()
    except typer.Exit as stop:
        return stop.exit_code
    except typer.TyperException as error:
        message = error.format_message()
        if type(error).__name__ == "NoArgsIsHelpError":  # The message is the help of a command group.
            print(message, file=sys.stderr)
        else:
            warn(message.replace("Value error, ", "", 1))
        return EXIT_BAD_INPUT
    except KeyboardInterrupt, typer.Abort:
        return _EXIT_INTERRUPTED
    except BrokenPipeError:
        _discard_stdout()
        return EXIT_OK
    except OSError as error:  # For example, standard output goes to a full disk.
        _discard_stdout()
        warn(f"{error.filename or 'output'}: {error.strerror or error}")
        return EXIT_BAD_INPUT
    except TemporaryError as error:
        warn(str(error))
        return EXIT_PARTIAL
    except ColocationError as error:
        warn(str(error))
        return EXIT_BAD_INPUT
    return code if isinstance(code, int) else EXIT_OK


def _split_config(arguments: Sequence[str]) -> tuple[list[str], list[str]]:
    """Separate ``-c FILE`` from the other arguments, because Typer accepts global options only before the command."""
    config: list[str] = []
    others: list[str] = []
    remaining = iter(arguments)
    for argument in remaining:
        if argument == "--":
            others += [argument, *remaining]
        elif argument.startswith("--config="):
            config.append(argument)
        elif argument in ("-c", "--config"):
            if (file := next(remaining, None)) is None:
                raise BadInput(f"{argument}: requires the name of a settings file")
            config += [argument, file]
        else:
            others.append(argument)
    return config, others


def _print_help(command: Any, args: Sequence[str]) -> bool:
    """Print the help and return True if the arguments are just a command name followed by --help.

    Typer's own handling parses the global options first, which imports pydantic and is much slower.
    """
    if not args or args[-1] not in _HELP_OPTIONS:
        return False
    context = typer.Context(command, info_name=_PROGRAM, **command.context_settings)
    for name in args[:-1]:
        command = getattr(command, "commands", {}).get(name)
        if command is None:
            return False
        context = typer.Context(command, parent=context, info_name=name, **command.context_settings)
    typer.echo(command.get_help(context))
    return True


def _reopen_closed_streams() -> None:
    """Occupy the descriptors of closed standard streams, so that a data file cannot receive one of them."""
    for descriptor, name in enumerate(("stdin", "stdout", "stderr")):
        if getattr(sys, name) is None:
            # os.open returns the lowest free descriptor. The opposite mode makes stdin and stdout fail when used.
            os.set_inheritable(os.open(os.devnull, os.O_RDONLY if name == "stdout" else os.O_WRONLY), True)
            setattr(sys, name, os.fdopen(descriptor, "r" if name == "stdin" else "w", closefd=False))


def _discard_stdout() -> None:
    """Redirect standard output to /dev/null after a failed write, so that flushing it at exit cannot fail again."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
