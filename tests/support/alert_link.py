"""Follow the link of the noisy-neighbour alert, as its receiver would."""

import html
import json
import re
from collections.abc import Callable
from urllib.parse import quote_plus, urlencode

from prometheus_client.parser import text_string_to_metric_families

from dashboards.generate import RULES

METRIC = "colocation_aggressor_slowdown_ratio"


def check_link_leads_to_fix(get: Callable[[str], str], cluster: str) -> None:
    """Check the page of a cluster's worst aggressor. `get` returns the server's response for a path."""
    [family] = [each for each in text_string_to_metric_families(get("/metrics")) if each.name == METRIC]
    in_cluster = [sample for sample in family.samples if sample.labels["cluster"] == cluster]
    labels = max(in_cluster, key=lambda sample: sample.value).labels
    [template] = re.findall(
        r'runbook_url: "http://localhost:8080(/ui/workload.*)"', RULES.read_text(encoding="utf-8")
    )
    link = re.sub(r"{{ \$labels\.(\w+) \| urlquery }}", lambda match: quote_plus(labels[match[1]]), template)
    assert "<html" in get(link)

    content = html.unescape(get(link.replace("/ui/", "/v1/pages/")))
    report = json.loads(get(f"/v1/findings?{urlencode({'cluster': cluster})}"))
    ranks = {finding["rank"] for finding in report["findings"] if finding["aggressor"] == labels["aggressor"]}
    action = next(action for action in report["plan"] if ranks & set(action["findings"]))
    # The page shortens the names of workloads.
    assert all(word in content for word in action["title"].split() if "/" not in word)
    assert all(change["command"] in content for change in action["changes"])
