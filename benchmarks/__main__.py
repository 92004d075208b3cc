"""Run benchmarks and print their figures. The exit code is 1 if a figure misses its goal or a benchmark fails."""

import argparse
import importlib
import inspect
import os
import platform
import sys
import traceback
from collections.abc import Sequence
from pathlib import Path

from benchmarks.reporting import ROUNDS, Figure, MissingRequirement, format_table, read_commit, save_results

#: The module of each benchmark. A module defines ``run(scale)``, ``soak(scale)`` or both, which return a list of
#: figures. A function that repeats its measurement also takes ``rounds``.
BENCHMARKS = {
    "ingestion": "collection.ingestion",
    "cycle": "collection.cycle",
    "scan": "collection.scan",
    "traces": "collection.traces",
    "interfaces": "interfaces",
    "web_ui": "serving.web_ui",
    "page_flood": "serving.page_flood",
    "webhook": "serving.webhook",
    "interference": "interference.probabilities",
    "classes": "interference.classes",
    "slices": "interference.slices",
    "long_history": "training.long_history",
    "busy_platform": "training.busy_platform",
    "limits": "training.limits",
    "spark": "training.spark",
    "simulated_placement": "placement.policies",
    "binding": "placement.binding",
    "remedies": "remedies.real_nodes",
    "gain": "gain.score",
    "gain_real_scheduler": "gain.real_scheduler",
    "placement_on_nodes": "placement.real_nodes",
    "alerts": "alerts",
    "batch_pool": "remedies.batch_pool",
    "incident_remedies": "remedies.incidents",
    "alert_to_fix": "remedies.alert_to_fix",
    "separation": "remedies.separation",
    "histories": "histories.run",
    "trial": "trial.verdicts",
    "availability": "placement.availability",
    "function_deployments": "placement.function_deployments",
    "trial_times": "trial.times",
    "closed_loop": "placement.closed_loop",
    "regions": "regions.soak",
}
DEFAULT = ("ingestion",)
RESULTS = Path(__file__).with_name("RESULTS.md")


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the selected benchmarks and return the exit code."""
    args = _parse_arguments(arguments)
    names = BENCHMARKS if args.all or (args.soak and not args.names) else (args.names or DEFAULT)
    machine = f"{platform.machine()}, {os.cpu_count()} CPUs, Python {platform.python_version()}, scale {args.scale:g}"
    print(f"commit {read_commit()}; {machine}")
    missed: list[str] = []
    failed: list[str] = []
    for name in names:
        try:
            figures = _run_benchmark(name, args)
        except ModuleNotFoundError as error:
            print(f"\n## {name}\nneeds {error.name}, which `make test` installs", flush=True)
            failed.append(name)
            continue
        except MissingRequirement as error:
            print(f"\n## {name}\n{error}", flush=True)
            failed.append(name)
            continue
        except Exception:  # One failure must not prevent the remaining benchmarks from running.
            print(f"\n## {name}\n{traceback.format_exc()}", flush=True)
            failed.append(name)
            continue
        if not figures:
            continue
        print(f"\n## {name}\n{format_table(figures)}", flush=True)
        if args.results:
            options = (" --soak" if args.soak else "") + (f" --scale {args.scale:g}" if args.scale != 1 else "")
            save_results(RESULTS, name, name + options, figures)
        missed += [figure.name for figure in figures if figure.met is False]
    for label, entries in (("missed", missed), ("failed", failed)):
        if entries:
            print(f"\n{label}: {'; '.join(entries)}")
    return 1 if missed or failed else 0


def _parse_arguments(arguments: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m benchmarks", description=__doc__)
    parser.add_argument(
        "names", nargs="*", metavar="NAME", help=f"any of {', '.join(BENCHMARKS)} (default: {', '.join(DEFAULT)})"
    )
    parser.add_argument("--all", action="store_true", help="run every benchmark")
    parser.add_argument("--scale", type=float, default=1.0, help="fraction of the full size (default: 1)")
    parser.add_argument("--rounds", type=int, metavar="N", help=f"repetitions of each timing (default: {ROUNDS})")
    parser.add_argument("--results", action="store_true", help="save the tables in benchmarks/RESULTS.md")
    parser.add_argument("--soak", action="store_true", help="run the soak tests instead of the benchmarks")
    args = parser.parse_args(arguments)
    if unknown := [name for name in args.names if name not in BENCHMARKS]:
        parser.error(f"no benchmark named {unknown[0]}")
    if args.rounds is not None and args.rounds < 1:
        parser.error("--rounds must be at least 1")
    return args


def _run_benchmark(name: str, args: argparse.Namespace) -> list[Figure]:
    """Return the figures of one benchmark, or an empty list if it was skipped."""
    module = importlib.import_module(f"benchmarks.{BENCHMARKS[name]}")
    measure = getattr(module, "soak" if args.soak else "run", None)
    if measure is None:
        if args.names:
            print(f"\n{name}: skipped; run it {'without' if args.soak else 'with'} --soak")
        return []
    has_rounds = args.rounds is not None and "rounds" in inspect.signature(measure).parameters
    figures: list[Figure] = measure(args.scale, rounds=args.rounds) if has_rounds else measure(args.scale)
    return figures


if __name__ == "__main__":
    sys.exit(main())
