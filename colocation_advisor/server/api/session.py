"""Sign a browser in and out.

The cookie holds the user's token in encrypted form, and the token is checked like any other. A session therefore
needs no store, and ends early when its token or its permission does.
"""

from litestar import Response, Router, delete, post

from colocation_advisor.server.auth import SESSION_COOKIE, SESSION_PATH, AuthPolicy, read_bearer_token
from colocation_advisor.server.session_cookie import LIFETIME_S, MAX_TOKEN_BYTES, encrypt_token
from jobs.runtime.litestar_setup import HttpRequest
from pipeline.errors import BadInput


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

    @delete(SESSION_PATH, operation_id="sign_out", summary="Delete the session's cookie", read_only=True)
    async def sign_out(request: HttpRequest) -> Response[None]:
        return _set_cookie(request, "", 0)

    return Router("/", route_handlers=[sign_in, sign_out])


def _set_cookie(request: HttpRequest, value: str, lifetime_s: int) -> Response[None]:
    # Without a path, the cookie applies to /v1 under whichever prefix a proxy adds.
    cookie = f"{SESSION_COOKIE}={value}; Max-Age={lifetime_s}; HttpOnly; SameSite=Strict"
    if request.scope["scheme"] == "https" or request.headers.get("origin", "").startswith("https:"):
        cookie += "; Secure"
    return Response(None, status_code=204, headers={"Set-Cookie": cookie, "Cache-Control": "no-store"})
