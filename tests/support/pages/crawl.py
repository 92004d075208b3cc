"""Follow every link of the web UI."""

import html
import re

import httpx


def crawl_pages(client: httpx.Client, *starts: str) -> dict[str, httpx.Response]:
    """Return the response for each page that links lead to, by its relative URL. Other sort orders are skipped."""
    links = list(starts)
    pages = {}
    for link in links:
        pages[link] = client.get(f"/v1/pages/{link}")
        targets = re.findall(r'href="([a-z]+\?[^"#]*)', html.unescape(pages[link].text))
        links += sorted({each for each in targets if "sort=" not in each}.difference(links))
    return pages


def list_missing_problems(client: httpx.Client, pages: dict[str, httpx.Response]) -> list[tuple[str, str]]:
    """Return each page of a workload with each listed problem of that workload to which it does not refer."""
    problems = client.get("/v1/findings").raise_for_status().json()["problems"]
    missing = []
    for link, page in pages.items():
        url = httpx.URL(link)
        if url.path == "workload" and "since" not in url.params:
            own = (each for each in problems if url.params["name"] in (*each["victims"], *each["culprits"]))
            ids = {each["id"]: [each["id"], *each["findings"]] for each in own}
            missing += [(link, name) for name in ids if not any(each in page.text for each in ids[name])]
    return missing
