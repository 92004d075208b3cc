"""The route that supplies the trial section of the web UI."""

from collections.abc import Callable, Collection, Sequence
from datetime import UTC, datetime

import msgspec
from litestar import Router, get

from featurestore.snapshot import Snapshot
from featurestore.trial_records import TrialStatus
from jobs.config.client_factories import require_known_cluster
from jobs.report.trial_html import render_trial_fragment
from jobs.report.trial_wording import describe_halt
from jobs.runtime.litestar_setup import HttpRequest, as_problem, read_query, with_query
from jobs.trial.lifecycle import format_reset_command
from pipeline.errors import CorruptFileError, SourceError


class HaltNotice(msgspec.Struct, frozen=True):
    """Why the guardrail halted a trial, and the command that resets it."""

    message: str
    command: str


class TrialsView(msgspec.Struct, frozen=True):
    """The trials as HTML. `halts` covers all clusters, so that selecting one cluster does not hide another's halt."""

    halts: list[HaltNotice]
    html: str


def create_router(
    get_statuses: Callable[[], Sequence[TrialStatus]],
    get_snapshot: Callable[[], Snapshot],
    configured_clusters: Collection[str],
) -> Router:
    """Create the route ``/v1/trials-view``.

    Args:
        get_statuses: Returns the stored trials with their latest results.
        get_snapshot: Returns the current snapshot.
        configured_clusters: Clusters that are valid even if the snapshot has no data for them.
    """

    @get(
        "/v1/trials-view",
        operation_id="trials_view",
        summary="Get the trials and the plots of their gain as HTML for the web UI",
        problems=(503,),
        sync_to_thread=True,
    )
    def get_view(request: HttpRequest) -> TrialsView:
        cluster = read_query(request).get("cluster")
        statuses = get_statuses()
        halted = [status.trial for status in statuses if status.trial.state == "halted"]
        if cluster is not None:
            require_known_cluster(cluster, configured_clusters, get_snapshot().clusters)
            statuses = [status for status in statuses if status.trial.cluster == cluster]
        return TrialsView(
            [HaltNotice(describe_halt(trial), format_reset_command(trial)) for trial in halted],
            render_trial_fragment(statuses, datetime.now(UTC)),
        )

    return Router(
        "/",
        route_handlers=[with_query(get_view, {"cluster": "Only trials in this cluster"})],
        exception_handlers={SourceError: as_problem(503), CorruptFileError: as_problem(503)},
    )
