"""The health of the data sources, and the warnings that every page shows."""

from collections.abc import Sequence
from xml.etree.ElementTree import Element

from colocation_advisor.report.render.markup import element
from colocation_advisor.report.trials.trial_wording import describe_halt
from colocation_advisor.server.api.sources import SYSTEMS, Source
from colocation_advisor.server.ui.context import Content, Context
from colocation_advisor.server.ui.listing import MISSING, Cell, TitledTable, count_cell, render_listings, time_cell
from colocation_advisor.server.ui.parts import note, tiles
from jobs.runtime.status_files import RunCapacity, latest_health, read_shared_status
from jobs.trial.lifecycle import format_reset_command
from pipeline.errors import ColocationError
from pipeline.formats import format_duration, join_names


def render_health(context: Context) -> Content:
    """Show whether the data and the model are current."""
    report = context.backend.get_sources()
    sources = [source for source in report.items if source.cluster == context.cluster]
    yield element("h1", "", "Health")
    if report.stale:
        yield element(
            "p",
            "warning",
            "The results are stale, so the webhook no longer separates noisy neighbours.",
        )
    for namespace, until in context.backend.get_refusals().items():
        text = (
            f"The API server refused pods with the advisor's terms in the namespace {namespace}, so its pods get no"
            f" learned terms until {time_cell(until).text}. Allow preferred affinity in your admission policy, or set"
            " that namespace to declared in advice.namespaces."
        )
        yield element("p", "warning", text)
    if context.cluster in report.training_behind_s:
        yield element("p", "warning", _describe_backlog(report.training_behind_s[context.cluster]))
    status = read_shared_status(context.backend.directory)
    if status and status.run_capacity:
        yield _render_capacity(status.run_capacity)
    yield from (element("p", "problem", _describe_failure(source)) for source in sources if source.fix)
    yield tiles(
        {
            "Sources that work": _count_working(sources),
            "Age of the results": _age_cell(report.age_s).text,
            "Workloads checked": f"{context.findings.assessed:,} of {context.findings.workloads:,}",
        }
    )
    rows = [
        [
            Cell(source.source),
            Cell(SYSTEMS.get(source.source, "-")),
            _describe_outcome(source),
            _age_cell(source.staleness_s),
            time_cell(source.last_success),
            count_cell(source.rows_total),
            count_cell(source.refused),
            count_cell(source.errors_total),
        ]
        for source in sources
    ]
    headers = (
        "Source",
        "System",
        "Last run",
        "#Age of the data",
        "#Last success",
        "#Rows",
        "#Rejected",
        "#Failed runs",
    )
    yield from render_listings(context, TitledTable("Data sources", headers, rows, "Nothing has been collected yet."))
    yield note("This page shows the last run of each source. colocate doctor tests the sources now.")
    yield note(f"Snapshot {report.snapshot}, model {report.models.get(context.cluster, 'none')}.")


def render_warnings(context: Context) -> Content:
    """Warn of stale findings, of sources that are down, and of halted trials in any cluster."""
    if context.selection.is_restricted:
        health = latest_health(context.snapshot, None)
    else:
        health = latest_health(context.backend.get_snapshot(), read_shared_status(context.backend.directory))
    failed = [each.source for each in health if each.cluster == context.cluster and each.outcome == "failed"]
    if failed and not context.selection.is_restricted:  # Only the store knows of a success after a job was killed.
        sources = context.backend.get_sources().items
        failed = [each.source for each in sources if each.cluster == context.cluster and each.outcome == "failed"]
    if names := join_names([name for name in failed if name in SYSTEMS], len(SYSTEMS)):
        text = f"The last collection of {names} failed, so this page may show old states. "
        yield element("p", "warning", text, _advise(context))
    data_end = context.selection.data_end
    if data_end and context.is_stale:
        age = format_duration((context.now - data_end).total_seconds())
        yield element("p", "warning", f"The newest data behind the findings is {age} old. ", _advise(context))
    if context.selection.is_restricted:
        return
    try:
        trials = [status.trial for status in context.backend.get_trials()]
    except ColocationError as error:
        yield element("p", "warning", f"It is not known whether a trial was halted: {error}")
        return
    for trial in trials:
        if trial.state == "halted":
            yield element(
                "p", "problem", f"{describe_halt(trial)} ", element("code", "", format_reset_command(trial))
            )


def _count_working(sources: Sequence[Source]) -> str:
    """A source that has had nothing to deliver, such as the drives of a cluster without any, is counted apart."""
    healthy = [source for source in sources if source.outcome == "ok" and not source.stale]
    n_empty = sum(not source.rows_total for source in healthy)
    text = f"{len(healthy) - n_empty} of {len(sources) - n_empty}"
    return f"{text}, and {n_empty} without data" if n_empty else text


def _advise(context: Context) -> Element | str:
    return "Tell the platform team." if context.selection.is_restricted else context.link("See why", "health")


def _describe_failure(source: Source) -> str:
    subject = f"{source.source} ({SYSTEMS[source.source]})" if source.source in SYSTEMS else source.source
    outcome = "failed" if source.outcome == "failed" else "partly failed"
    cause = (source.message or source.reason).removesuffix(".")
    return f"The last run of {subject} {outcome}: {cause}. Fix: {source.fix}."


def _describe_backlog(behind_s: float | None) -> str:
    state = "nothing has been fitted yet"
    if behind_s is not None:
        state = f"the model in use is {format_duration(behind_s)} behind"
    return (
        f"The last training ran out of time, and {state}. The next training continues its work."
        " If this recurs, raise schedule.job_limit or the CPU request."
    )


def _render_capacity(capacity: RunCapacity) -> Element:
    retention = format_duration(capacity.retention_s)
    if capacity.seconds >= capacity.retention_s:
        return note(f"All {retention} of runs will fit into the store.")
    text = (
        f"About {format_duration(capacity.seconds)} of runs will fit into the store, so they expire before the"
        f" retention of {retention}. The model keeps what it learned from them. Enlarge the volume or store.max_size,"
        " or shorten store.retention."
    )
    return element("p", "warning", text)


def _age_cell(age_s: float | None) -> Cell:
    return MISSING if age_s is None else Cell(format_duration(age_s), age_s)


def _describe_outcome(source: Source) -> Cell:
    if source.outcome != "ok":
        return Cell(f"{source.outcome}: {source.reason}", tone="bad")
    if source.stale:
        return Cell("stale", tone="fair")
    return Cell("ok", tone="good") if source.rows_total else Cell("no data")
