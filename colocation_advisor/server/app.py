"""Assemble the server's ASGI application from the webhook, the routers and the middleware."""

from collections.abc import Callable, Sequence
from functools import cache
from typing import Any, cast

from litestar import MediaType, Response, Router, get, post, types
from litestar.connection import ASGIConnection
from litestar.exceptions import HTTPException
from litestar.handlers import BaseRouteHandler, HTTPRouteHandler
from litestar.openapi import ResponseSpec

from colocation_advisor.report.render.markup import to_html
from colocation_advisor.server.api import session
from colocation_advisor.server.auth import WEBHOOK_PATH, AuthMiddleware, AuthPolicy
from colocation_advisor.server.middleware import RequestIdMiddleware, add_version_prefix
from colocation_advisor.server.openapi import build_openapi
from colocation_advisor.server.read_queue import ReadQueueMiddleware
from colocation_advisor.server.ui.api_reference import render_reference
from colocation_advisor.server.ui.routes import respond_with_html
from colocation_advisor.server.webhook.admission_review import AdmissionReview, AdmissionReviewResponse
from jobs.runtime.http_errors import ASGIApp, Receive, Scope, Send
from jobs.runtime.litestar_setup import Api


def create_app(
    webhook: ASGIApp,
    routers: Sequence[Router],
    auth: AuthPolicy,
    on_unauthorized: Callable[[], None],
    writer_url: str | None = None,
) -> ASGIApp:
    """Create the application of one worker.

    A request passes through request IDs and authentication, and then goes to the webhook, or through the queue
    for reads to Litestar.

    Args:
        webhook: Handles ``/mutate`` as a raw ASGI application, without the overhead of the framework.
        routers: All other routes.
        auth: Decides which requests are allowed.
        on_unauthorized: Counts requests that fail authentication.
        writer_url: Set on a replica, which then rejects requests that would store something.
    """

    @get("/openapi.json", operation_id="openapi", summary="Get the OpenAPI document", sync_to_thread=True)
    def get_openapi() -> dict[str, Any]:
        return openapi_document()

    @get(
        "/v1/pages/api",
        operation_id="page_api",
        summary="Get the OpenAPI document as HTML; /ui/api shows it",
        media_type=MediaType.HTML,
        sync_to_thread=True,
    )
    def get_reference() -> Response[str]:
        return respond_with_html(reference_page())

    @cache
    def reference_page() -> str:
        return "".join(map(to_html, render_reference(openapi_document())))

    @cache
    def openapi_document() -> dict[str, Any]:
        return build_openapi(routes)

    routes: list[types.ControllerRouterHandler] = [
        _describe_webhook(webhook),
        *routers,
        session.create_router(auth),
        get_openapi,
        get_reference,
    ]
    api = Api(
        routes,
        guards=[] if writer_url is None else [_reject_writes(writer_url)],
        not_found_hint="; GET /openapi.json lists all paths",
    )
    queued_api = ReadQueueMiddleware(api)

    async def dispatch(scope: Scope, receive: Receive, send: Send) -> None:
        if scope["path"] == WEBHOOK_PATH:
            await webhook(scope, receive, send)
        else:
            await queued_api({**scope, "path": add_version_prefix(scope["path"])}, receive, send)

    return RequestIdMiddleware(AuthMiddleware(dispatch, auth, on_unauthorized))


def _describe_webhook(webhook: ASGIApp) -> HTTPRouteHandler:
    """Return the route that represents the webhook in the OpenAPI document."""

    @post(
        WEBHOOK_PATH,
        operation_id="mutate",
        summary="Admission webhook for pods",
        status_code=200,
        body_types=(AdmissionReview,),
        responses={200: ResponseSpec(AdmissionReviewResponse, generate_examples=False)},
        read_only=True,
    )
    async def mutate() -> types.ASGIApp:
        return cast("types.ASGIApp", webhook)

    return mutate


def _reject_writes(writer_url: str) -> types.Guard:
    async def guard(connection: ASGIConnection[Any, Any, Any, Any], handler: BaseRouteHandler) -> None:
        if connection.scope.get("method") != "GET" and not handler.opt.get("read_only"):
            detail = f"this server is a read-only replica; send the request to the writer at {writer_url}"
            raise HTTPException(detail, status_code=421)

    return guard
