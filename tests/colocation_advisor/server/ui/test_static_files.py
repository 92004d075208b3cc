"""Tests for serving the web UI's static files."""

import re
from collections.abc import Iterator
from importlib import resources
from pathlib import Path

import httpx
import pytest

from colocation_advisor.server.auth import Token
from tests.support.service import FakeBackend, serve_app

FILES = {item.name: item for item in resources.files("colocation_advisor.server.ui").joinpath("static").iterdir()}
FILES["findings.css"] = resources.files("colocation_advisor.report.render").joinpath("findings.css")


@pytest.fixture(scope="module")
def client() -> Iterator[httpx.Client]:
    with serve_app(FakeBackend().app(Token("secret-token", None))) as url, httpx.Client(base_url=url) as client:
        yield client


def test_static_files_need_no_token(client: httpx.Client) -> None:
    assert client.get("/ui/workload?name=a").text == FILES["index.html"].read_text()
    for name, file in FILES.items():
        response = client.get(f"/page/{name}")
        assert (response.status_code, response.content) == (200, file.read_bytes()), name
    assert client.get("/v1/sources").status_code == 401


@pytest.mark.parametrize(
    ("path", "media"),
    [("/", "text/html"), ("/page/page.css", "text/css"), ("/page/main.js", "text/javascript"),
     ("/page/icon.svg", "image/svg+xml")],
)  # fmt: skip
def test_files_have_media_types_and_strict_content_security_policy(
    client: httpx.Client, path: str, media: str
) -> None:
    headers = client.get(path).headers
    assert headers["content-type"].split(";")[0] == media
    assert headers["x-content-type-options"] == "nosniff"
    assert headers["cross-origin-opener-policy"] == "same-origin"
    policy = dict(item.strip().split(" ", 1) for item in headers["content-security-policy"].split(";"))
    assert policy["default-src"] == "'none'"
    assert {policy[kind] for kind in ("script-src", "style-src", "img-src", "connect-src")} == {"'self'"}
    assert policy["frame-ancestors"] == "'none'"


def test_matching_etag_gives_304(client: httpx.Client) -> None:
    first = client.get("/page/main.js")
    tag = first.headers["etag"]
    again = client.get("/page/main.js", headers={"If-None-Match": f'"other", W/{tag}'})
    assert (again.status_code, again.content, again.headers["etag"]) == (304, b"", tag)
    assert client.get("/page/main.js", headers={"If-None-Match": '"other"'}).content == first.content
    assert client.get("/").headers["etag"] != tag
    assert client.head("/ui/nodes").headers["content-length"] == str(len(FILES["index.html"].read_bytes()))


@pytest.mark.parametrize("name", ["nothing.js", "__init__.py", "%2e%2e%2fshell.py", "..%2f..%2fauth.py"])
def test_other_files_are_not_served(client: httpx.Client, name: str) -> None:
    response = client.get(f"/page/{name}")
    assert response.status_code == 404
    assert "import" not in response.text


def test_ui_has_no_external_references_or_html_injection() -> None:
    for name, file in FILES.items():
        text = file.read_text()
        assert not re.search(r"https?://(?!www\.w3\.org/2000/svg)", text), name
        assert not re.search(r"innerHTML|outerHTML|insertAdjacentHTML|document\.write|\beval\(|new Function", text), (
            name
        )
    page = FILES["index.html"].read_text()
    assert not re.search(r"<style|\sstyle=|\son[a-z]+=|<script(?![^>]*\ssrc=)", page)
    referenced = set(re.findall(r'(?:href|src)="\.\./page/([^"]+)"', page))
    assert referenced | {"index.html"} == {*FILES, "uPlot.min.css", "uPlot.iife.min.js"}


def test_documentation_pictures_are_used_and_small(repository: Path) -> None:
    texts = [repository / "README.md", *(repository / "docs").rglob("*.md")]
    referenced = {name for text in texts for name in re.findall(r"\bpictures/([\w.-]+)", text.read_text())}
    sizes = {item.name: item.stat().st_size for item in (repository / "docs" / "pictures").iterdir()}
    assert referenced == set(sizes)
    assert max(sizes.values()) < 200_000
