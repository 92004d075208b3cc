"""A user with one RoleBinding on a real API server goes from an alert to the values for its fix, in Chromium."""

import re
import time
from pathlib import Path

import pytest
from playwright.sync_api import expect

from colocation_advisor.server.access_review import CACHE_TTL_S, AccessReviewer
from colocation_advisor.server.auth import AuthPolicy
from pipeline.clients.kubernetes import KubernetesClient
from testbed.programs.prometheus import needs_prometheus
from testbed.programs.waiting import wait_until
from tests.support.pages.alert_link import list_alerts
from tests.support.pages.browser import launch_browser, needs_chromium, open_tab
from tests.support.real_cluster.installed import NAME, Installation
from tests.support.service import FakeBackend, serve_app
from tests.support.services import team_cluster

pytestmark = [pytest.mark.cluster, needs_chromium, needs_prometheus]

BINDINGS = "/apis/rbac.authorization.k8s.io/v1/namespaces/shop/rolebindings"


def test_from_an_alert_to_yesterdays_incident_to_the_values(installation: Installation, tmp_path: Path) -> None:
    cluster = installation.cluster
    metadata = {"metadata": {"name": cluster.prefix}}
    cluster.call("POST", "/api/v1/namespaces", {"metadata": {"name": "shop"}})
    cluster.create("/api/v1/namespaces/default/serviceaccounts", metadata)
    account = {"kind": "ServiceAccount", "name": cluster.prefix, "namespace": "default"}
    cluster.create(
        BINDINGS, metadata | {"subjects": [account], "roleRef": {"kind": "ClusterRole", "name": f"{NAME}-viewer"}}
    )
    skipped_s = 0.0
    reviewer = AccessReviewer(
        KubernetesClient(kubeconfig=installation.kubeconfig(NAME)), lambda: time.monotonic() + skipped_s
    )
    backend = FakeBackend(team_cluster.build_snapshot())
    app = backend.app(auth=AuthPolicy(reviewer=reviewer), served="c1", store=team_cluster.write_store(tmp_path))
    link = list_alerts(backend.metrics.render().decode(), "c1")[0].link

    with serve_app(app) as url, launch_browser() as chromium, open_tab(chromium, url + link) as tab:
        tab.page.fill("#token", installation.token(cluster.prefix, "default", ["another-service"]))
        tab.page.keyboard.press("Enter")
        expect(tab.page.locator("main")).to_contain_text("rejected this token")
        token = installation.token(cluster.prefix, "default", ["colocation-advisor"])
        assert not installation.is_cluster_credential(token)
        tab.page.fill("#token", token)
        tab.page.keyboard.press("Enter")
        expect(tab.page.locator("main")).to_contain_text("a workload of another namespace")
        page = tab.page.context.new_page()  # The next alert opens from another site, and needs no token.
        page.set_content(f'<a href="{url}{link}">alert</a>')
        page.click("a")

        def check(name: str, text: str) -> None:
            expect(page.locator("main")).to_contain_text(text)
            assert team_cluster.SECRET not in page.content()
            for width in (360, 1200):
                page.set_viewport_size({"width": width, "height": 800})
                page.screenshot(path=tmp_path / f"team-{name}-{width}.png", full_page=True)
                assert page.evaluate("document.documentElement.scrollWidth") == width

        check("problem", "What to do")
        page.get_by_role("link", name="shop/web", exact=True).first.click()
        check("workload", "Who harms it")
        chart = page.get_by_label("Latency by replica").locator(".u-over")
        chart.hover(position={"x": 50, "y": 50})
        expect(page.locator(".tooltip:visible")).to_contain_text("on n2: 20 ms")
        page.mouse.down()
        chart.hover(position={"x": 400, "y": 50})
        page.mouse.up()
        expect(page.locator("#until")).to_have_value(re.compile("2026-02-28"))
        page.get_by_role("link", name="17:00 CET").first.click()
        check("incident", "n1 ran out of memory")
        check("action", "Unchecked: these are the conventional keys")
        # The pod used 3 GiB. A tenth more, rounded up to 256 MiB, is 3.5 GiB.
        expect(page.locator(".copyable", has_text="requests:")).to_contain_text("memory: 3584Mi")
        expect(page).to_have_url(re.compile("namespace=shop&since=2026-02-28"))

        cluster.call("DELETE", f"{BINDINGS}/{cluster.prefix}")
        skipped_s = CACHE_TTL_S
        wait_until(lambda: page.request.get(f"{url}/v1/findings?namespace=shop").status == 403, 2 * CACHE_TTL_S)
