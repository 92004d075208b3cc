"""Follow the link of the noisy-neighbour alert, as its receiver would."""

import html
import json
import re
from collections.abc import Callable
from urllib.parse import urlencode

from prometheus_client.parser import text_string_to_metric_families

METRIC = "colocation_aggressor_slowdown_ratio"


def build_link(metrics: str, cluster: str) -> tuple[str, dict[str, str]]:
    """Return the link and the labels of a cluster's worst alert."""
    [family] = [each for each in text_string_to_metric_families(metrics) if each.name == METRIC]
    in_cluster = [sample for sample in family.samples if sample.labels["cluster"] == cluster]
    labels = max(in_cluster, key=lambda sample: sample.value).labels
    query = {"name": labels["victim"], "cluster": cluster, "namespace": labels["victim_namespace"]}
    link = f"/ui/workload?{urlencode(query)}"  # rules_test.yaml checks that the alert has this link.
    return link, labels


def check_link_leads_to_fix(get: Callable[[str], str], cluster: str) -> None:
    """Check the page of a cluster's worst victim. `get` returns the server's response for a path."""
    link, labels = build_link(get("/metrics"), cluster)
    assert "<html" in get(link)

    content = html.unescape(get(link.replace("/ui/", "/v1/pages/")))
    report = json.loads(
        get(f"/v1/findings?{urlencode({'cluster': cluster, 'namespace': labels['victim_namespace']})}")
    )
    ranks = {finding["rank"] for finding in report["findings"] if finding["victim"] == labels["victim"]}
    action = next(action for action in report["plan"] if ranks & set(action["findings"]))
    # The page shortens the names of workloads.
    assert all(word in content for word in action["title"].split() if "/" not in word)
    assert all(re.sub(r"--kubeconfig \S+ ", "", change["command"]) in content for change in action["changes"])
