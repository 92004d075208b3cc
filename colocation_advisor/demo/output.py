"""Print the results of the demo."""

import os
import re
import shlex
import shutil
import sys
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from datetime import UTC, datetime
from itertools import groupby, islice
from pathlib import Path

from colocation_advisor.demo import example_inputs, served_cluster
from colocation_advisor.demo.first_day import RareFunction
from colocation_advisor.demo.fix_story import BURSTS_NOTE, FixStory
from colocation_advisor.demo.recording import Recording
from colocation_advisor.demo.replay_environment import CLUSTER
from colocation_advisor.demo.results import (
    DemoResult,
    PairComparison,
    count_consistent,
    count_detections,
    most_harmless_pair,
)
from colocation_advisor.report.blocks import Block, Outline, Section, Table
from colocation_advisor.report.host_rules import describe_pod_rules
from colocation_advisor.report.outline import outline_breakdown
from colocation_advisor.report.problems import describe_result, outline_problems
from colocation_advisor.report.recommendation import format_recommendation
from colocation_advisor.report.release import outline_release
from colocation_advisor.report.render.terminal import render_outline, render_summary
from colocation_advisor.report.tables import read_function_profiles
from colocation_advisor.report.wording import build_shortener
from diagnosis.findings.ranking import shorten_names
from featurestore.records.findings import Findings
from featurestore.records.interference_classes import spell_class
from featurestore.records.risks import Outlook
from featurestore.snapshot import Snapshot
from interference.profiles.function_profiles import RESOURCES
from jobs.history.collect import CollectionResult
from jobs.runtime.text_wrapping import wrap_text
from pipeline.formats import capitalize, join_names

#: Number of interfering pairs in the table, by default and with ``--verbose``.
_PAIRS = 2
_VERBOSE_PAIRS = 10


def print_line(text: str = "") -> None:
    """Print a wrapped line immediately, even if standard output is a pipe."""
    _write(wrap_text(text))


def print_introduction() -> None:
    """Print the heading of the collection, before it begins."""
    print_line("1. Collect into DuckDB (recorded: Kubernetes, Prometheus and OpenWhisk)")


def print_collection(recording: Recording, collection: Sequence[CollectionResult], *, verbose: bool) -> None:
    """Print what was collected, and the heading of the training that follows."""
    rows = Counter[str]()
    for result in collection:
        rows[result.source] += result.rows
    print_line(
        f"  {rows['activations']:,} runs of {len(recording.manifest['functions'])} functions"
        f" on {rows['nodes']} nodes, and {rows['windows']:,} samples of their pods' usage"
    )
    if verbose:
        print_line()
        print_line(recording.manifest["how"])
        _print_collection_table(collection)
    _print_part("2. Learn who slows whom (to check the estimates, we also measured without the advisor)", ())


def print_pairs(result: DemoResult, *, verbose: bool) -> None:
    """Print the strongest pairs and one harmless pair, with their learned and directly measured slowdowns."""
    threshold = result.policy.min_slowdown
    found = [pair for pair in result.pairs if pair.interferes]
    measured = [pair for pair in found if pair.measured]
    pairs = found[:_VERBOSE_PAIRS] if verbose else measured[:_PAIRS]
    if (harmless := most_harmless_pair(result.pairs, threshold)) is not None:
        pairs.append(harmless)
    _print_table(
        "The strongest pairs and a harmless one:" if verbose else "",
        (
            "victim",
            "neighbour",
            "estimated slowdown",
            "90 % interval",
            "measured directly",
            *(("90 % interval",) * verbose),
        ),
        [_pair_row(pair, verbose) for pair in pairs],
        right_aligned=range(2, 6),
    )
    if verbose:
        print_line(_describe_detections(count_detections(result.pairs, threshold), threshold))
        consistent, compared = count_consistent(result.pairs)
        print_line(f"{consistent} of {compared} estimates agree with the measurement within the 90 % intervals.")
        counts = result.snapshot.attribution.get(CLUSTER, {})
        summary = ", ".join(f"{name} {count:,.0f}" for name, count in counts.items() if count)
        print_line(f"Attribution of activations to pods and nodes: {summary or 'none'}")


def print_classes(result: DemoResult, rare_functions: Sequence[RareFunction], *, verbose: bool) -> None:
    """Print the functions by class, and the predicted class of the two rarest functions, or of all."""
    by_class = defaultdict(list)
    for row in result.snapshot["workload_summaries"].to_pylist():
        if row["workload"] in result.recording.manifest["functions"]:
            by_class[row["interference_class"]].append(row["workload"])
    lines = [f"{spell_class(name)}: {join_names(functions, 3)}" for name, functions in sorted(by_class.items())]
    lines.append("Rare functions of another recording (in brackets, the slowdowns that we measured afterwards):")
    for profile, caused, suffered in rare_functions if verbose else rare_functions[:2]:
        prediction = ", ".join(filter(None, (spell_class(profile["interference_class"]), profile["class_basis"])))
        lines.append(f"{profile['workload']}: {prediction} (causes {_percent(caused)}, suffers {_percent(suffered)})")
    _print_part("3. Classify: a noisy function slows its neighbours, and a sensitive one is slowed by them", lines)
    if verbose:
        _print_profile_table(result)


def print_recommendation(result: DemoResult, *, verbose: bool) -> None:
    """Print the affinity that a new pod gets. With `verbose`, also print the whole patch and all reasons."""
    recommendation = result.recommendation
    if recommendation.nodes:
        summary = capitalize("; ".join(dict.fromkeys(_describe_terms(result))) or "it needs no affinity")
    else:
        summary = "No node meets its requirements."
    _print_part(f"4. Place: the affinity that the webhook adds to a new pod of {recommendation.function}", [summary])
    if verbose:
        from jobs.runtime.json_conversion import to_jsonable
        from pipeline.yaml_output import dump_yaml

        patch = dump_yaml(to_jsonable(recommendation.patch), default_flow_style=None, width=96)
        _write(f"\nJSON patch for the new pod, shown as YAML:\n{patch}")
        _write(format_recommendation(recommendation))


def _describe_terms(result: DemoResult) -> Iterator[str]:
    """Name what the patch's preferred terms select."""
    affinity = result.recommendation.affinity
    preferred = "preferredDuringSchedulingIgnoredDuringExecution"
    if avoided := result.recommendation.avoided:
        yield f"avoid the pods of {join_names(avoided, 3)}"
    for term in affinity.get("nodeAffinity", {}).get(preferred, ()):
        for selectors in term["preference"].values():
            verb = "prefer" if selectors[0]["operator"] == "In" else "avoid"
            yield f"{verb} {', '.join(value for selector in selectors for value in selector['values'])}"


def print_requirements(served: Snapshot | None = None, *, verbose: bool) -> None:
    """Run the planners for hardware, hosts, disks and regions, and print the first result of each, or all."""
    results = {
        "Hardware intents": _describe_intents(served),
        "Host constraints": _describe_hosts(),
        "Disk affinity": _describe_disks(),
        "Consistent region": _describe_region(),
    }
    _print_part("5. Meet declared requirements (generated input)", ())
    for title, lines in results.items():
        for line in lines if verbose else islice(lines, 1):
            _write(wrap_text(line, f"  {title + ':':<19}"))


def _describe_intents(served: Snapshot | None) -> Iterator[str]:
    placement = example_inputs.place_intents(served)
    for app, scores in placement.scores().items():
        for cluster in scores:
            granted = [str(requirement) for _, requirement in placement.granted_requirements(cluster)[app]]
            extras = f"with its optional {', '.join(granted)}" if granted else "without its optional hardware"
            yield f"{app} fits on the cluster {cluster}, {extras}"


def _describe_hosts() -> Iterator[str]:
    plan = example_inputs.place_stream_job().plan
    assert plan is not None
    job = {str(pe): rules for pe, rules in plan.rules.items()}
    for pe in sorted(job, key=lambda pe: -len(describe_pod_rules(pe, job))):  # The most constrained comes first.
        yield f"a stream job's pod PE {pe}: {describe_pod_rules(pe, job)}"


def _describe_disks() -> Iterator[str]:
    for replica in example_inputs.plan_disks():
        volumes = [f"{claim} on {drive}" for claim, drive in replica.plan.plan[replica.node].items()]
        yield f"{replica.pod} on {replica.node} gets {', '.join(volumes)}"


def _describe_region() -> Iterator[str]:
    steps = example_inputs.run_region(example_inputs.read_stream_job().regions[0], datetime.now(UTC))
    statuses = [step.outcome.region.status for step in steps]
    yield " > ".join(state.value.lower() for state, _ in groupby(status.state for status in statuses))
    last = statuses[-1]
    yield (
        f"checkpoint {last.last_completed_seq_id} took {last.avg_drain_time_metric} ms,"
        f" and rolling back to it took {last.avg_reset_time_metric} ms"
    )


def print_harm(findings: Findings, *, verbose: bool) -> None:
    """Print what a scan found before the fixes."""
    _print_part("6. Scan a cluster: what is wrong? (recorded: services on two real nodes)", ())
    if verbose:
        _write(render_summary(findings))
    else:
        _print_problems("The scan finds", findings)


def print_fixes(story: FixStory, findings: Findings, *, verbose: bool) -> None:
    """Print what a scan found after the fixes, and what was measured without the advisor."""
    _print_part("7. Did the fixes work? (recorded: we applied them, and both culprits became busy again)", ())
    if verbose:
        for command in story.commands:
            _write("  " + re.sub(r'--context "[^"]*"', "...", command))
        print_line()
        _print_problems("A second scan finds", findings)
        print_line(BURSTS_NOTE)
    else:
        problems = outline_problems(findings, shorten_names(findings))
        _write(wrap_text(f"A second scan finds {describe_result(findings, problems)}", "  "))
    remaining = story.measure_remaining_slowdowns()
    slowdowns = [f"{_percent(value)} for platform/{name}" for name, value in remaining.items()]
    measurement = (
        f"Without the advisor, we then measured {story.count_restarts('shop')} kills, and a slowdown of"
        f" {' and '.join(slowdowns)}."
    )
    _write(wrap_text(measurement, "  "))


def print_slow_service(findings: Findings, *, verbose: bool) -> None:
    """Print why a service was slow. With `verbose`, also print where the time of its requests went."""
    assert findings.breakdown is not None
    _print_part("8. Why was my service slow? (recorded)", [findings.breakdown.summary])
    if verbose:
        section = outline_breakdown(findings.breakdown, shorten_names(findings))
        tables: list[Block] = [block for block in section.blocks if isinstance(block, Table)]
        _write(render_outline(Outline("", [Section("", tables)])).strip())
        print_line("The last row is the time that calls spent on the network or in the queue of shop/api.")


def print_release(outlooks: Sequence[Outlook]) -> None:
    """Print the verdict on the example release, and its reasons."""
    lines = [outline_release(outlooks, []).headline, *(outlook.reason for outlook in outlooks)]
    _print_part(
        "9. Is this release safe? (generated input, for the cluster of part 6)", map(build_shortener(lines), lines)
    )


def _print_problems(introduction: str, findings: Findings) -> None:
    problems = outline_problems(findings, shorten_names(findings))
    outline = Outline(f"{introduction} {describe_result(findings, problems)}", [Section("", problems)])
    _write(render_outline(outline).rstrip())


def _print_part(title: str, lines: Iterable[str]) -> None:
    print_line()
    print_line(title)
    for line in lines:
        _write(wrap_text(line, "  "))


def print_next_steps(settings_file: Path | None, html: Path | None) -> None:
    """Say how to see more. `settings_file` is None if the demo's files are temporary."""
    print_line()
    _write(f"Web UI: {colocate_command()} demo --serve. Details: --verbose. Inputs to edit: examples/.")
    if html is not None:
        _write(f"The scan's report with plots: {html}")
    if settings_file is not None:
        _write(f"Explore the stored results: {colocate_command()} --config {settings_file} interference")


def print_loading(url: str) -> None:
    """Say that the server can be used, although most clusters are still missing."""
    _write(f"Open {url}/ to see the first cluster. The others appear there as they are analysed.\n")


def print_sources(settings_file: Path) -> None:
    """Say that the fake servers are ready, and how to collect from them."""
    print_line("Replaying the recording of a cluster with two nodes, its Prometheus and its OpenWhisk.")
    _write(f"In another terminal, run: cd {shlex.quote(str(settings_file.parent))} && colocate collect")
    _write("Press Ctrl-C to stop.")


def print_serving(url: str, settings_file: Path) -> None:
    """Say where the server listens, and which of its data is real."""
    print_line()
    print_line(
        f"The web UI moves the times of the recordings up to the present."
        f" Parts 6 and 7 are in the clusters {served_cluster.BEFORE_FIX} and"
        f" {served_cluster.AFTER_FIX}, parts 1 to 4 in {CLUSTER}, and part 8 in {served_cluster.CALLS}."
        f" The cluster {served_cluster.CLUSTER} has a"
        " longer recording of six servers, and the examples. Copies of its pods go through the webhook. They never"
        " run, so their trial gets no verdict."
    )
    _write(f"\nThe web UI is at {url}/ and the metrics are at {url}/metrics.")
    _write(f"Settings: {settings_file}. Press Ctrl-C to stop.")


def colocate_command() -> str:
    """Return ``colocate`` if it is on the PATH, or else its relative path."""
    if shutil.which("colocate"):
        return "colocate"
    program = Path(sys.executable).with_name("colocate")
    # On Windows, no relative path leads to another drive.
    return os.path.relpath(program) if program.drive == Path.cwd().drive else str(program)


def _describe_detections(counts: tuple[int, int, int, int], threshold: float) -> str:
    detected, harmful, false_alarms, harmless = counts
    flagged = f", and accused {false_alarms} of {harmless} below" if harmless else ""
    return f"The advisor found {detected} of {harmful} pairs measured clearly above {_percent(threshold)}{flagged}."


def _print_collection_table(collection: Sequence[CollectionResult]) -> None:
    _print_table(
        "Collected data:",
        ("source", "scope", "outcome", "new rows", "rejected"),
        [(row.source, row.scope, row.outcome, f"{row.rows:,}", str(row.refused)) for row in collection],
        right_aligned=(3, 4),
    )
    print_line()
    for row in collection:
        if row.message:
            print_line(f"{row.source}/{row.scope}: {row.message}")


def _print_profile_table(result: DemoResult) -> None:
    workloads = result.recording.manifest["functions"]
    _print_table(
        "Function profiles:",
        ("function", "designed to use", "class", "main resource", *RESOURCES),
        [
            (
                row["function"],
                workloads.get(row["function"], "-"),
                *(row[key] or "-" for key in ("interference_class", "dominant", *RESOURCES)),
            )
            for row in read_function_profiles(result.snapshot).to_pylist()
            if row["cluster"] == CLUSTER and not row["node_type"]
        ],
    )


def _pair_row(pair: PairComparison, verbose: bool) -> list[str]:
    learned = pair.evidence
    measured = pair.measured
    row = [learned.victim, learned.aggressor, _percent(learned.slowdown), _interval(learned.low, learned.high)]
    row.append("-" if measured is None else _percent(measured["slowdown"]))
    if verbose:
        row.append("-" if measured is None else _interval(measured["low"], measured["high"]))
    return row


def _percent(slowdown: float) -> str:
    text = f"{100 * slowdown:+.0f} %"
    return "0 %" if text in ("+0 %", "-0 %") else text


def _interval(low: float, high: float) -> str:
    return f"{_percent(low)} to {_percent(high)}"


def _print_table(
    title: str, headers: Sequence[str], rows: Sequence[Sequence[str]], right_aligned: Collection[int] = ()
) -> None:
    if title:
        print_line()
        print_line(title)
        print_line()
    widths = [max(map(len, column)) for column in zip(headers, *rows, strict=True)]
    for row in (headers, *rows):
        cells = (
            cell.rjust(width) if index in right_aligned else cell.ljust(width)
            for index, (cell, width) in enumerate(zip(row, widths, strict=True))
        )
        _write(f"  {'  '.join(cells)}".rstrip())


def _write(text: str) -> None:
    sys.stdout.write(f"{text}\n")
    sys.stdout.flush()
