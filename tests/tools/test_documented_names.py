"""Every documented name keeps working, or the changelog gives its upgrade step."""

from pathlib import Path

import pytest

from tools.docgen import names

ADVICE = f"""\
Users' programs rely on these names, which are gone:

{{lost}}

Do one of the following for each:
1. Bring the name back. A name in the stable part of docs/reference/stability.md must come back.
2. Add a list item under "{names.STEPS_HEADING}" in CHANGELOG.md that says what users must do.
   It must contain the name in backticks, and its owner: the words after "of" above. If the owner is gone too, it is
   enough to name the owner. Example:
   - A finding's `origin` is now `source`. Read the new field.
3. If only a class of the OpenAPI document was renamed, and the JSON is the same, rename it in
   {names.RECORD.relative_to(names.ROOT)}.
"""
RECORDED = {"options of scan": {"--days", "--html"}, "options of top": {"--limit"}, "settings": {"store.path"}}


@pytest.fixture(scope="module")
def current() -> names.Names:
    return names.list_names()


def test_no_documented_name_is_gone_without_an_upgrade_step(current: names.Names, repository: Path) -> None:
    changelog = (repository / "CHANGELOG.md").read_text(encoding="utf-8")
    lost = names.find_unannounced(names.read_record(), current, changelog)
    if lost:
        lines = (f"  {group}: {', '.join(sorted(members))}" for group, members in lost.items())
        pytest.fail(ADVICE.format(lost="\n".join(lines)), pytrace=False)


def test_no_stable_name_is_gone(current: names.Names, repository: Path) -> None:
    """No upgrade step excuses these. A name leaves the list only after a release has deprecated it."""
    lines = (repository / "tests" / "inputs" / "stable_names.txt").read_text(encoding="utf-8").splitlines()
    lost = {
        group: set(members) - current.get(group, set()) for group, *members in (line.split("\t") for line in lines)
    }
    assert {group: members for group, members in lost.items() if members} == {}


@pytest.mark.parametrize(
    ("group", "name"),
    [
        ("commands", "store backup"),
        ("options of scan", "--days"),
        ("--output values of scan", "json"),
        ("output of scan", "problems"),
        ("fields of finding", "victim"),
        ("fields of Receipt", "remaining"),
        ("values of Cause", "neighbour"),
        ("methods of /mutate", "POST"),
        ("parameters of /v1/interference", "victim"),
        ("POST bodies of /v1/recommendations", "RecommendationRequest"),
        ("POST bodies of /v1/pages/recommendations", "object"),
        ("pages", "/ui/problem"),
        ("series of colocation_function_latency_seconds", "percentile"),
        ("settings", "clusters.prometheus.url"),
        ("Helm values", "image.tag"),
        ("view columns of pairs", "slowdown"),
        ("file columns of windows", "latency_sum_s"),
        ("Python names", "analyze"),
        ("attributes of Result", "to_dict"),
        ("attributes of ScanOptions", "days"),
        ("arguments of datasets.make_windows", "slowdown"),
    ],
)
def test_each_kind_of_name_is_listed(current: names.Names, group: str, name: str) -> None:
    assert name in current[group]


@pytest.mark.parametrize(
    ("changelog", "lost"),
    [
        ("", {"--html", "--limit", "store.path"}),
        ("### Added\n\n- `scan` lost `--html`.\n", {"--html", "--limit", "store.path"}),
        ("### Upgrade steps\n\n- `findings` lost `--html`.\n- Run `scan`.\n", {"--html", "--limit", "store.path"}),
        ("### Upgrade steps\n\n- `scan` lost\n  `--html`.\n\n### Added\n\n- `top`\n", {"--limit", "store.path"}),
        ("### Upgrade steps\n\n- `colocate top` is gone.\n- Delete `store.path`.\n", {"--html"}),
        ("### Upgrade steps\n\n#### A\n\n- `top` is gone.\n\n#### B\n\n- Delete `store.path`.\n", {"--html"}),
    ],
)
def test_a_step_covers_only_the_names_that_it_mentions(changelog: str, lost: set[str]) -> None:
    unannounced = names.find_unannounced(RECORDED, {"options of scan": {"--days", "--new"}}, changelog)
    assert set().union(*unannounced.values()) == lost
