"""The ``colocate`` command line, with one module per group of commands.

Commands import their dependencies when they run, so that ``colocate --help`` stays fast.
"""

from colocation_advisor.cli.main import main

__all__ = ["main"]
