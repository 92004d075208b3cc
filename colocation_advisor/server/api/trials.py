"""The ``/v1/trials`` routes, which list, start, stop and reset trials."""

from collections.abc import Callable
from datetime import UTC, datetime

import msgspec
from litestar import Router, get, post
from litestar.exceptions import PermissionDeniedException
from litestar.params import RawBody

from featurestore.records.trials import Design, TrialStatus
from featurestore.store.engine.control_store import ControlStore
from jobs.config import Settings
from jobs.runtime.litestar_setup import HttpRequest, as_problem, parse_object, read_query
from jobs.trial import lifecycle, trial_store
from jobs.trial.lifecycle import TrialConflictError, TrialNotFoundError, TrialOptions
from pipeline.errors import BadInput, CorruptFileError, TemporaryError


class TrialScope(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The pods of a trial. The defaults are the served cluster and all its namespaces."""

    cluster: str | None = None
    namespace: str | None = None


class TrialRequest(TrialScope, frozen=True):
    """A trial to start. `holdout` is a share such as 0.2 or "20%", and durations are written like "6h"."""

    holdout: float | str | None = None
    design: Design | None = None
    period: str | None = None
    follow_up: str | None = None


class TrialList(msgspec.Struct, frozen=True):
    """All trials, with their results as of the last collection."""

    items: list[TrialStatus]


def create_router(
    settings: Settings, select_cluster: Callable[[str | None], str], on_change: Callable[[], None]
) -> Router:
    """Create the routes.

    `select_cluster` returns the named or the default cluster, or raises `BadInput`. `on_change` is called after a
    trial has changed.
    """

    async def require_token(*_: object) -> None:
        """Reject a change if no token is configured. Otherwise, the server's middleware has verified the token."""
        if not (settings.serve.token or settings.serve.token_file or settings.serve.kubernetes_auth):
            raise PermissionDeniedException(
                "changing a trial over HTTP requires a token, and none is configured; "
                "set serve.token_file or serve.kubernetes_auth, or use the colocate trial commands"
            )

    def resolve(scope: TrialScope) -> tuple[str, str]:
        return select_cluster(scope.cluster), lifecycle.validate_namespace(scope.namespace)

    def announce(status: TrialStatus) -> TrialStatus:
        on_change()
        return status

    def change_route(action: str, summary: str, body_type: type, problem: int) -> post:
        return post(
            f"/{action}",
            operation_id=f"trial_{action}",
            summary=summary,
            status_code=200,
            body_types=(body_type,),
            problems=(403, problem),
            guards=[require_token],
            sync_to_thread=True,
        )

    @get("/", operation_id="trials", summary="List the trials with their latest results", sync_to_thread=True)
    def list_trials() -> TrialList:
        return TrialList(trial_store.list_statuses(ControlStore(settings.store.control)))

    @change_route("start", "Start a trial, or change the hold-out share of a running one", TrialRequest, 409)
    def start(request: HttpRequest, body: RawBody) -> TrialStatus:
        wanted = _parse_body(request, body, TrialRequest)
        options = TrialOptions(
            holdout=wanted.holdout, design=wanted.design, period=wanted.period, follow_up=wanted.follow_up
        )
        return announce(lifecycle.start_trial(settings, *resolve(wanted), options, datetime.now(UTC)))

    @change_route("stop", "Stop enrolling pods in a trial, and keep its result", TrialScope, 404)
    def stop(request: HttpRequest, body: RawBody) -> TrialStatus:
        scope = resolve(_parse_body(request, body, TrialScope))
        return announce(lifecycle.stop_trial(settings, *scope, datetime.now(UTC)))

    @change_route("reset", "Delete a trial, which switches placement advice on again after a halt", TrialScope, 404)
    def reset(request: HttpRequest, body: RawBody) -> TrialStatus:
        return announce(lifecycle.reset_trial(settings, *resolve(_parse_body(request, body, TrialScope))))

    return Router(
        "/v1/trials",
        route_handlers=[list_trials, start, stop, reset],
        exception_handlers={
            TrialNotFoundError: as_problem(404),
            TrialConflictError: as_problem(409),
            TemporaryError: as_problem(503),
            CorruptFileError: as_problem(503),
        },
    )


def _parse_body[Body: TrialScope](request: HttpRequest, body: bytes, body_type: type[Body]) -> Body:
    """Parse a body, which may be empty. Query parameters count as fields, so that none is silently ignored."""
    try:
        return msgspec.convert({**read_query(request), **(parse_object(body) if body.strip() else {})}, body_type)
    except msgspec.ValidationError as error:
        raise BadInput(f"body: {str(error).replace('`$.', '`')}") from None
