"""Sign a browser in and out.

The cookie holds the user's token in encrypted form, and the token is checked like any other. A session therefore
ends early when its token or its permission does. Only the sessions that were signed out are stored.
"""

from litestar import Response, Router, delete, post
from litestar.exceptions import ServiceUnavailableException
from litestar.params import JSONBody

from colocation_advisor.server.auth import (
    SESSION_COOKIE,
    SESSION_PATH,
    AuthPolicy,
    read_bearer_token,
    read_session_cookie,
)
from colocation_advisor.server.ended_sessions import ENDED_SESSIONS_PATH, Session
from colocation_advisor.server.session_cookie import LIFETIME_S, MAX_TOKEN_BYTES, decrypt_token, encrypt_token
from jobs.runtime.litestar_setup import HttpRequest
from pipeline.errors import BadInput, ColocationError


def create_router(auth: AuthPolicy) -> Router:
    """Create the routes."""

    @post(
        SESSION_PATH,
        operation_id="sign_in",
        summary="Keep the bearer token in an encrypted cookie that grants only reading",
        status_code=204,
        read_only=True,
    )
    async def sign_in(request: HttpRequest) -> Response[None]:
        token = read_bearer_token(dict(request.scope))
        if not 0 < len(token) <= MAX_TOKEN_BYTES:
            raise BadInput(
                f"Authorization: a session needs a bearer token of at most {MAX_TOKEN_BYTES} bytes; "
                "use the token of a ServiceAccount"
            )
        return _set_cookie(request, encrypt_token(token, auth.session_secret), LIFETIME_S)

    @delete(
        SESSION_PATH,
        operation_id="sign_out",
        summary="End the session on every server, and delete its cookie",
        problems=(503,),
        read_only=True,
        sync_to_thread=True,
    )
    def sign_out(request: HttpRequest) -> Response[None]:
        cookie = read_session_cookie(dict(request.scope))
        if decrypt_token(cookie, auth.session_secret):
            end(Session.from_cookie(cookie))
        return _set_cookie(request, "", 0)

    @post(
        ENDED_SESSIONS_PATH,
        operation_id="replicated_sign_out",
        summary="Report a session that has ended (for replicas)",
        status_code=204,
        problems=(503,),
        sync_to_thread=True,
    )
    def receive_sign_out(data: JSONBody[Session]) -> None:
        end(data)

    def end(session: Session) -> None:
        try:
            auth.ended_sessions.add(session)
        except ColocationError as error:
            raise ServiceUnavailableException("the end of the session could not be stored; try again") from error

    return Router("/", route_handlers=[sign_in, sign_out, receive_sign_out])


def _set_cookie(request: HttpRequest, value: str, lifetime_s: int) -> Response[None]:
    # Without a path, the cookie applies to /v1 under whichever prefix a proxy adds.
    cookie = f"{SESSION_COOKIE}={value}; Max-Age={lifetime_s}; HttpOnly; SameSite=Strict"
    if request.scope["scheme"] == "https" or request.headers.get("origin", "").startswith("https:"):
        cookie += "; Secure"
    return Response(None, status_code=204, headers={"Set-Cookie": cookie, "Cache-Control": "no-store"})
