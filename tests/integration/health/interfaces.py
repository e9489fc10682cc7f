"""Reads what each interface of the server says about health."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Mapping
from typing import Any

import attrs
import httpx
from prometheus_client.parser import text_string_to_metric_families

from tests.integration.health.fleet import Host
from tests.support.admin_cli import run_cli
from tests.support.node import API_KEY
from tests.support.servers.mailbox import Mailbox

PROBLEM_LEVELS = {"outage", "at_risk"}
_LEVELS_BY_LABEL = {
    "Outage": "outage",
    "Critical risk": "at_risk",
    "At risk": "at_risk",
    **dict.fromkeys(
        ("Not verified", "Not deployed yet", "No known deployment", "Downloaded", "Installed", "Deploying"),
        "not_verified",
    ),
    "Healthy": "healthy",
}
_INCIDENT_TITLE = re.compile(r"\b(shop|blog|serves?|disconnected|revoked|Renewal)\b")
_LEVEL_BADGE = re.compile(rf">\s*({'|'.join(_LEVELS_BY_LABEL)})\s*<")


@attrs.frozen
class Interfaces:
    """An administrator's view of the server."""

    client: httpx.AsyncClient
    mailbox: Mailbox

    def list_open_notifications(self) -> set[str]:
        """Return the IDs of the incidents that the webhook was notified of, and that have no resolution yet."""
        posts = self.mailbox.posts
        started = {post_id.partition("-")[0] for title, post_id in posts if _INCIDENT_TITLE.search(title)}
        resolved = {post_id.partition("-")[0] for _, post_id in posts if post_id.endswith("-over")}
        return started - resolved

    async def get(self, path: str, **query: str) -> Any:
        return (await self.client.get(f"/api/v1/{path}", params=query)).raise_for_status().json()

    async def read_host(self, host: Host) -> Mapping[str, Any]:
        hosts = await self.get("hosts", owner=host.name)
        assert hosts, f"{host.name} is not listed"
        return hosts[0]

    async def read_alerts(self) -> list[str]:
        """Return the alerts about hosts, certificates and issuers. A busy machine can cause alerts about the node."""
        return [
            alert["title"]
            for alert in await self.get("alerts")
            if alert["certificate_count"] or re.search("host|certificate|issuer", alert["page"])
        ]

    async def read_levels(self) -> dict[str, str]:
        """Return the level of each certificate in the API's list, by owner."""
        return {row["owner"]: row["health"]["level"] for row in await self.get("certificates")}

    async def assert_all_agree(self, levels: Mapping[str, str]) -> None:
        """Assert that the status, the metrics, the web UI and the command line all show these levels."""
        totals = Counter(levels.values())
        assert Counter((await self.get("status"))["certificates"]["by_health"]) == totals
        assert await self._read_metric() == totals
        assert {owner: await self._read_level_on_page(owner) for owner in levels} == levels
        environ = {"ACME_MANAGER_URL": str(self.client.base_url), "ACME_MANAGER_API_KEY": API_KEY}
        printed = await run_cli("health", "--json", environ=environ)
        assert printed.stdout, printed
        problems = {row["owner"]: row["health"]["level"] for row in printed.json() if row["kind"] == "managed"}
        assert problems == {owner: level for owner, level in levels.items() if level in PROBLEM_LEVELS}

    async def _read_metric(self) -> Counter[str]:
        text = (await self.client.get("/metrics")).raise_for_status().text
        lines = "\n".join(line for line in text.splitlines() if line.startswith("acme_manager_health_status"))
        samples = (sample for family in text_string_to_metric_families(lines) for sample in family.samples)
        return Counter(
            {sample.labels["level"]: sample.value for sample in samples if sample.labels["kind"] == "managed"}
        )

    async def _read_level_on_page(self, owner: str) -> str:
        page = await self.client.get("/ui/certificate", params={"owner": owner, "name": owner})
        badge = _LEVEL_BADGE.search(page.raise_for_status().text.partition("<h1")[2])
        assert badge, "the page shows no level"
        return _LEVELS_BY_LABEL[badge[1]]
