"""Load the hardware intents that were posted over REST, from the local database or from a running server."""

import ssl
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from featurestore.store.engine import control_store
from featurestore.store.engine.control_store import ControlStore
from pipeline import file_io
from pipeline.errors import BadInput, TemporaryError
from rules.hpa.model import Intents, build_intents
from rules.hpa.validation import LEVELS

if TYPE_CHECKING:
    import httpx

_TIMEOUT_S: Final = 30.0


def load_intents(store: ControlStore) -> Intents:
    """Return the intents in the server's database. There are none if it does not exist."""
    items = store.read(lambda con: control_store.list_descendants(con, "")) if store.path.exists() else []
    return build_intents((item.path, item.body) for item in items)


def fetch_intents(url: str, token_file: Path | None, ca_file: Path | None) -> Intents:
    """Return the intents of the server at the base URL `url`.

    `token_file` holds a bearer token if the server requires one, and `ca_file` its certificate authority if the
    system does not trust it.

    Raises:
        BadInput: If an argument is invalid, or the server rejects the request or is not the advisor.
        TemporaryError: If the server is unreachable.
    """
    import httpx  # Slow to import, and most callers read the store instead.

    token = "" if token_file is None else file_io.read_text(token_file).strip()
    if not (token.isascii() and token.isprintable()):
        raise BadInput(f"{token_file}: expected one line with a bearer token")
    try:
        verify = True if ca_file is None else ssl.create_default_context(cafile=ca_file)
    except OSError:
        raise BadInput(f"{ca_file}: not a readable PEM certificate") from None
    levels = ["requirement"]
    while parent := LEVELS[levels[0]].parent:
        levels.insert(0, parent)
    headers = {"Authorization": f"Bearer {token}"} if token else {}
    try:
        base_url = f"{url.rstrip('/').removesuffix('/v2')}/v2/"
        with httpx.Client(base_url=base_url, headers=headers, verify=verify, timeout=_TIMEOUT_S) as client:
            return build_intents(list(_walk(client, "", levels)))
    except httpx.InvalidURL, httpx.UnsupportedProtocol:
        raise BadInput("--url: expected a URL such as http://localhost:8080") from None
    except httpx.HTTPError as error:
        raise TemporaryError("advisor", "connection", f"--url: no response from the server: {error}") from None
    except ValueError, KeyError, TypeError:
        raise BadInput("--url: the response does not hold hardware intents; is this the advisor's URL?") from None


def _walk(client: httpx.Client, parent: str, levels: list[str]) -> Iterator[tuple[str, Mapping[str, Any]]]:
    """Yield the path and body of each item below `parent`, parents before their children."""
    level = LEVELS[levels[0]]
    collection = f"{parent}/{level.segment}".lstrip("/")
    response = client.get(collection)
    if response.status_code != 200:
        hint = "pass a valid --token-file" if response.status_code in (401, 403) else "is this the advisor's URL?"
        raise BadInput(f"--url: GET /v2/{collection}: status {response.status_code}; {hint}")
    for body in response.json():
        path = f"{collection}/{level.item_name(body)}"
        yield path, body
        if levels[1:]:
            yield from _walk(client, path, levels[1:])
