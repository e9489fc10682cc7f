"""Untrusted text from CAs, DNS servers, hosts, plugins, owners and callers is always escaped."""

from __future__ import annotations

import json
from contextlib import suppress
from typing import Any

import pytest

from acme_manager.common.errors import IssuerUnavailable, StorageUnavailable
from acme_manager.domain.access.team import Team
from acme_manager.domain.access.token import Scope
from acme_manager.server.dns.plugin import DnsPluginDescription
from tests.fakes.single_node import SingleNode
from tests.unit.server.api.harness import Api
from tests.unit.server.web.browser import Browser, Page, administrator, owner
from tests.unit.server.web.marked_data import OwnerData, find_marker_words, open_planted
from tests.unit.server.web.routes import Role, address_of, get_routes
from tests.unit.server.web.security_checks import check_headers, check_markup

pytestmark = [pytest.mark.usefixtures("reused_alert_count"), pytest.mark.exhaustive]

HARM = "<zqtag onclick=alert(1)>\"'><script>alert(2)</script>javascript:alert(3)\x1b[31m\u202e\u2066"
EVE = OwnerData("eve<zqtag onclick=alert(1)>\"'", "zq", HARM)
PRINTABLE_HARM = "".join(filter(str.isprintable, HARM))
HOSTILE_TEAM = Team(groups=(f"zqgroup{PRINTABLE_HARM}",), contact=f"zqteamcontact{PRINTABLE_HARM}")


class HostileCluster(SingleNode):
    """A cluster with a member whose name is an attack string."""

    def describe_members(self) -> Any:
        return [
            *super().describe_members(),
            {"name": f"zqmember{HARM}", "state": f"zqstate{HARM}", "address": f"zqaddress{HARM}"},
        ]


def plant_more(api: Api) -> None:
    """Add attack strings to the node's own state."""
    services = api.services
    services.issuer_health.record_check("test", IssuerUnavailable(f"zqdirectory{HARM}"))
    with suppress(StorageUnavailable), services.activity.worker_runs.record_run(f"zqworker{HARM}", 60.0):
        raise StorageUnavailable(f"zqround{HARM}")
    services.health.checker.latest = {"storage": f"zqstorage{HARM}"}
    for plugin in services.settings.common.plugins:
        services.health.plugins.context.descriptions._descriptions[plugin.name] = (
            plugin,
            DnsPluginDescription(summary=f"zqsummary{HARM}"),
        )
    services.settings.reload_error = f"zqrefused{HARM}"


def check(page: Page) -> set[str]:
    """Assert that all attack strings on a page are escaped, and return the marker words found."""
    check_headers(page)
    check_markup(page)
    assert not page.root.all("zqtag")
    for raw in ("<zqtag", "<script>alert", "\x1b", "\u202e", "\u2066"):
        assert raw not in page.body, raw
    return find_marker_words(page.body)


async def test_untrusted_text_is_escaped_on_every_page() -> None:
    async with open_planted(EVE, cluster=HostileCluster()) as api:
        plant_more(api)
        await api.services.access.teams.save_team(EVE.owner, HOSTILE_TEAM)
        seen = set()
        configured = await administrator(api), await owner(api, username=EVE.owner)
        for viewer in configured:
            for path, route in get_routes(api):
                if path != "events" and route.html and (route.who is not Role.ADMIN or viewer is configured[0]):
                    page = await viewer.get(address_of(path, route, EVE.place))
                    assert page.status < 500, (path, page.said)
                    seen |= check(page)
        assert seen >= {f"zq{word}" for word in WORDS.split()}


WORDS = """
    error problem refusal words record reason failure explanation host why agent fetcher program auditerror auditobject
    auditactor auditsource profile challenge serial directory round summary refused storage member group teamcontact
"""


async def test_caller_supplied_text_is_escaped() -> None:
    async with open_planted(EVE) as api:
        admin = await administrator(api)
        token = api.token(Scope.READ, username=EVE.owner)
        headers = token | {
            "User-Agent": "zqagent<zqtag>/1",
            "X-Forwarded-For": "zqforward<zqtag>",
            "X-Request-ID": "zqid<zqtag>",
        }
        path = f"/ui/certificate-file?owner={EVE.owner}&issuer=test&domain={EVE.domain('issued')}&part=leaf"
        response = await api.client.get(path, headers=headers)
        assert response.status_code == 200
        assert "<" not in response.headers["X-Request-ID"]
        await api.services.activity.fetches.flush()
        for address in (
            "audit?q=zqforward",
            f"certificate?owner={EVE.owner}&issuer=test&domain={EVE.domain('issued')}&tab=deployments",
        ):
            check(await admin.get(address))
        failed = await Browser(api).submit((await Browser(api).get("login")).form("login"), secret=HARM)
        check(failed)


async def test_json_cannot_be_sniffed_as_html() -> None:
    async with open_planted(EVE) as api:
        admin = await administrator(api)
        for path, route in get_routes(api):
            if path == "events":
                continue
            page = await admin.json(address_of(path, route, EVE.place))
            if page.headers["Content-Type"].startswith(("application/json", "application/problem+json")):
                assert "<" not in page.body, path
                assert json.loads(page.body) is not None
                check_headers(page)
