"""The server processes of the webhook benchmark, whose worker is pinned to one core.

``python -m benchmarks.serving.server serve CONFIG`` runs all of ``colocate serve``. Other arguments are those of a
worker.
"""

import sys
from pathlib import Path
from typing import Any

from benchmarks.serving import cpu_affinity
from colocation_advisor.server import main
from colocation_advisor.server import supervisor as supervisor_main
from jobs.config import load_settings
from jobs.scheduler import processes


def run_supervisor(config: Path) -> int:
    """Run ``colocate serve``, but start its worker through this module."""
    original = processes.start_child

    def start_child(module: str, arguments: list[str], *args: Any, **kwargs: Any) -> processes.Process:
        is_worker = module == "colocation_advisor.server.main"
        return original("benchmarks.serving.server" if is_worker else module, arguments, *args, **kwargs)

    processes.start_child = start_child  # type: ignore[assignment]
    return supervisor_main.serve(load_settings(config), config, schedule=True)


def run(arguments: list[str]) -> int:
    """Run the server that the command line selects, until it is terminated."""
    if arguments[0] == "serve":
        return run_supervisor(Path(arguments[1]))
    cpu_affinity.pin_to_server_core()
    return main.main(arguments)


if __name__ == "__main__":
    sys.exit(run(sys.argv[1:]))
