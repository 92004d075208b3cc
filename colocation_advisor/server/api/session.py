"""Sign a browser in and out.

The cookie holds the user's token, which is checked like any other. A session therefore works on every replica, and
ends when its token or its permission does.
"""

from typing import Final
from urllib.parse import quote

from litestar import Response, Router, delete, post

from colocation_advisor.server.auth import SESSION_COOKIE, SESSION_PATH, read_bearer_token
from jobs.runtime.litestar_setup import HttpRequest
from pipeline.errors import BadInput

_LIFETIME_S: Final = 12 * 3600
#: Browsers silently drop a longer cookie.
_MAX_COOKIE_BYTES: Final = 4000


def create_router() -> Router:
    """Create the routes."""

    @post(
        SESSION_PATH,
        operation_id="sign_in",
        summary="Keep the bearer token in a cookie that grants only reading",
        status_code=204,
        read_only=True,
    )
    async def sign_in(request: HttpRequest) -> Response[None]:
        value = quote(read_bearer_token(dict(request.scope)), safe="")
        if not 0 < len(value) <= _MAX_COOKIE_BYTES:
            raise BadInput(f"a session needs a bearer token of at most {_MAX_COOKIE_BYTES} bytes")
        return _set_cookie(request, value, _LIFETIME_S)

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
