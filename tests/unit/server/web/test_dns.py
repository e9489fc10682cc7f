"""The DNS providers page. It never shows credential values, and hides variable names and paths from owners."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import attrs
import pytest

from acme_manager.common.config.model import CommonConfig, DnsCredentials, DnsZone, IssuerConfig, SecretSource
from acme_manager.common.config.ui import UiConfig
from acme_manager.domain.audit.search import AuditSearchCriteria
from acme_manager.server.dns.plugin import DnsPluginDescription
from acme_manager.server.dns.providers import is_credential_variable
from tests.fakes.plugins import plugin
from tests.unit.server.api.audit.helpers import open_audited
from tests.unit.server.api.harness import ADMIN, Api, open_api
from tests.unit.server.api.socket_server import Follower, Recorder, serving
from tests.unit.server.services.harness import ALICE, NOW
from tests.unit.server.services.monitoring.catalogue.harness import certificate
from tests.unit.server.web.browser import Browser, administrator, owner

SECRET = "planted-value"
SETS = (
    DnsCredentials(
        name="corp",
        provider="cloudflare",
        env={"CLOUDFLARE_TTL": SECRET},
        env_from={
            "CLOUDFLARE_DNS_API_TOKEN": SecretSource("dns/corp", "token"),
            "CLOUDFLARE_EMAIL": SecretSource("/etc/acme/mail"),
        },
        vault="dns/whole",
        zones=("corp.example",),
        owners=("team-*",),
    ),
    DnsCredentials(name="everyone", provider="pdns", env={"PDNS_API_KEY": SECRET}),
)


def configure(api: Api, **changes: Any) -> None:
    settings = api.services.settings
    issuers = (
        IssuerConfig(name="auto", ca_dir_url="https://ca.test/dir", dns_challenge="auto"),
        IssuerConfig(name="named", ca_dir_url="https://ca.test/dir", dns_challenge="corp"),
        IssuerConfig(name="zoned", ca_dir_url="https://ca.test/dir", dns_challenge="cloudflare"),
        IssuerConfig(name="broken", ca_dir_url="https://ca.test/dir", dns_challenge="dns-account-01/rfc2136"),
        IssuerConfig(name="persist", ca_dir_url="https://ca.test/dir", dns_challenge="dns-persist-01"),
        IssuerConfig(name="plug", ca_dir_url="https://ca.test/dir", dns_challenge="quiet"),
        IssuerConfig(name="web", ca_dir_url="https://ca.test/dir", http_challenge="kvring"),
    )
    zones = {
        "corp.example": DnsZone(name="corp.example", check="authoritative", servers=(("192.0.2.1", 53),), timeout=120),
        "slow.example": DnsZone(name="slow.example", wait=300),
    }
    settings.apply_config(
        attrs.evolve(
            settings.config,
            issuers={issuer.name: issuer for issuer in issuers},
            dns_credentials={one.name: one for one in SETS},
            dns=attrs.evolve(settings.config.dns, zones=zones),
            environ={"RFC2136_NAMESERVER": "192.0.2.7", "RFC2136_TSIG_SECRET_FILE": SECRET, "HTTPS_PROXY": SECRET},
            **changes,
        )
    )


def plugins(folder: Path) -> CommonConfig:
    quiet = plugin(folder, "true", "quiet", env={"IPAM_TOKEN": SECRET}, limits={"nofile": 64})
    refusing = plugin(folder, "exit 3", "refusing", type="hook", checksum="")
    return CommonConfig(plugins=(quiet, refusing))


@pytest.mark.exhaustive
async def test_admin_sees_variable_names_and_sources_but_no_values(tmp_path: Path) -> None:
    async with open_api(common=plugins(tmp_path)) as api:
        configure(api)
        admin = await administrator(api)
        page, response = await admin.get("dns"), await admin.json("dns")
        assert SECRET not in page.body + response.body
        credentials = page.id("credentials").text
        for words in (
            "CLOUDFLARE_TTL config.yml",
            "CLOUDFLARE_DNS_API_TOKEN vault:dns/corp#token",
            "CLOUDFLARE_EMAIL file:/etc/acme/mail",
            "All fields of vault:dns/whole",
            "corp.example",
            "team-*",
        ):
            assert words in credentials
        assert response.json["credentials"][1] == {
            "name": "everyone",
            "provider": "pdns",
            "zones": [],
            "owners": [],
            "variables": {"PDNS_API_KEY": "config.yml"},
            "vault": "",
        }
        propagation = await admin.get("dns?tab=propagation")
        zones = [[cell.text for cell in row.all("td")] for row in propagation.id("zones").one("tbody").all("tr")]
        assert zones[0][:2] == ["authoritative name servers", "192.0.2.1:53"]
        assert zones[1][0] == "not checked: fixed delay of 5 minutes"
        ready = page.id("ready").one("tbody").text
        assert ready == "rfc2136 built in RFC2136_NAMESERVER, RFC2136_TSIG_SECRET_FILE"


async def test_page_shows_each_issuers_challenge_and_whether_it_can_work(tmp_path: Path) -> None:
    async with open_api(common=plugins(tmp_path)) as api:
        configure(api)
        admin = await administrator(api)
        shown = {issuer["name"]: issuer for issuer in (await admin.json("dns")).json["issuers"]}
        assert {name: one["by"] for name, one in shown.items()} == {
            "auto": "credentials of the zone",
            "broken": "built in",
            "named": "credentials",
            "persist": "persistent records",
            "plug": "plugin",
            "web": "",
            "zoned": "credentials of the zone, or variables of the server",
        }
        # This registry has no plugins, as if the plugin had been removed.
        assert [name for name, one in shown.items() if not one["usable"]] == ["broken", "plug"]
        assert "RFC2136_NAMESERVER" in shown["broken"]["error"]
        bob = await owner(api, username="bob", issuers=("broken", "web"))
        mine = (await bob.json("dns")).json["issuers"]
        assert [(one["name"], one["usable"], "error" in one) for one in mine] == [
            ("broken", False, False),
            ("web", True, False),
        ]


@pytest.mark.exhaustive
@pytest.mark.usefixtures("full_layout")
async def test_plugins_show_checksum_missing_variables_and_last_run(tmp_path: Path) -> None:
    async with open_api(common=plugins(tmp_path)) as api:
        plugin_service, description = (
            api.services.health.plugins,
            DnsPluginDescription(summary="our IPAM", required=("IPAM_TOKEN", "IPAM_URL")),
        )
        plugin_service.context.descriptions._descriptions["quiet"] = (
            plugin_service.context.settings.common.plugins[0],
            description,
        )
        admin = await administrator(api)
        assert "Has not run since this node started" in (await admin.get("dns")).id("plugins").text
        order = {"domain": "a.example", "issuer": "test"}
        assert (await api.client.post("/api/v1/certificate", headers=api.token(), json=order)).status_code == 500
        page = await admin.get("dns")
        quiet, refusing = page.id("plugins").one("ul", class_="rows").all("li")
        assert plugin_service.context.settings.common.plugins[0].checksum in quiet.text
        for words in (
            "our IPAM",
            "Missing variables IPAM_URL",
            "Verified before each run",
            str(tmp_path),
            "nofile 64",
        ):
            assert words in quiet.text
        for words in ("No checksum configured", "Exit code 3", "hook", "the file is run unchecked"):
            assert words in refusing.text
        assert "runs on the current leader, node-1" in page.id("plugins").text
        run = (await admin.json("dns")).json["plugins"][1]["last_run"]
        assert (run["action"], run["outcome"], run["at"][:10]) == ("hook", "3", NOW.date().isoformat())


@pytest.mark.exhaustive
async def test_owners_see_usable_providers_without_variables_paths_or_other_owners(tmp_path: Path) -> None:
    async with open_api(common=plugins(tmp_path)) as api:
        configure(api, ui=UiConfig(public_read=True))
        for browser, sets in (
            (await owner(api, username="bob"), ["everyone"]),
            (await owner(api, username="team-a"), ["corp", "everyone"]),
            (await owner(api, username="Team-A"), ["everyone"]),  # a lookalike owner, which the pattern does not match
            (Browser(api), ["corp", "everyone"]),
        ):
            page, response = await browser.get("dns"), await browser.json("dns")
            assert [item["name"] for item in response.json["credentials"]] == sets
            assert [item["name"] for item in response.json["plugins"]] == ["quiet"]
            assert "rfc2136" in page.id("ready").text
            other_tabs = [(await browser.get(f"dns?{query}")).body for query in ("tab=propagation", "q=rfc2136")]
            for hidden in ("CLOUDFLARE", "PDNS_", "RFC2136_", "IPAM_", "team-*", "vault:", "192.0.2", str(tmp_path)):
                assert hidden not in "".join([page.body, response.body, *other_tabs]), hidden
            assert "zones" not in response.json


async def test_generic_environment_variable_does_not_configure_a_provider() -> None:
    async with open_api() as api:
        settings = api.services.settings
        assert [one for one in ("AWS_CA_BUNDLE", "AWS_REGION", "AWS_ACCESS_KEY_ID") if is_credential_variable(one)] == [
            "AWS_ACCESS_KEY_ID"
        ]
        environ = {"RFC2136_DNS_TIMEOUT": "10"}
        settings.apply_config(attrs.evolve(settings.config, environ=environ))
        admin = await administrator(api)
        page = await admin.get("dns")
        assert "No DNS provider is configured" in page.text
        assert not [name for name in ("ready", "credentials", "plugins") if page.root.all(id=name)]
        settings.apply_config(attrs.evolve(settings.config, environ={**environ, "RFC2136_NAMESERVER": "x"}))
        assert "rfc2136" in (await admin.get("dns")).id("ready").text
        offered = (await api.services.certificates.request_choices.list_choices(ALICE, any_owner=False)).providers
        assert "rfc2136" in offered
        assert "cloudflare" not in offered


@pytest.mark.exhaustive
async def test_dns_test_creates_real_record_and_offers_new_credentials_on_failure() -> None:
    async with open_audited() as api:
        settings = api.services.settings
        environ = {"RFC2136_NAMESERVER": "127.0.0.1:1", "RFC2136_TSIG_SECRET": SECRET}
        settings.apply_config(attrs.evolve(settings.config, environ=environ))
        admin = await administrator(api)
        form = (await admin.get("dns")).form("dns-test")
        page = await admin.submit(form, domain="https://www.shop.example/", provider="rfc2136")
        assert "The DNS test failed" in page.said
        assert SECRET not in page.body
        new_credentials = await admin.get(page.id("credentials-link").one("a")["href"])
        assert new_credentials.form("dns-credentials-edit").values["zones"] == "shop.example"
        assert page.form("dns-test").values["domain"] == "www.shop.example"
        (noted,) = (await api.services.audit.search(AuditSearchCriteria(action="dns.test"), limit=10)).entries
        assert (noted.object, noted.refused) == ("rfc2136:www.shop.example", True)
        assert "Failed" in (await admin.get("audit?action=dns.test")).root.one("tbody").text
        invalid = await admin.submit(form, domain="not_a..name", provider="rfc2136")
        assert (invalid.status, list(invalid.wrong())) == (400, ["domain"])
        assert invalid.form("dns-test").values["domain"] == "not_a..name"
        configure(api)
        named = await admin.submit(form, domain="corp.example", provider="corp")  # other credentials would not be used
        assert "The DNS test failed" in named.said
        assert not named.root.all(id="credentials-link")


@pytest.mark.exhaustive
async def test_provider_list_can_be_searched(tmp_path: Path) -> None:
    async with open_api() as api:
        admin = await administrator(api)
        page = await admin.get("dns?tab=supported")
        results_page = await admin.submit(page.form("dns"), q="rfc2136_tsig verified tested")
        rows = {row.one("th").text: row.text for row in results_page.id("provider-list").one("tbody").all("tr")}
        assert list(rows) == ["dnsupdate", "rfc2136"]
        assert "as rfc2136" in rows["dnsupdate"]
        assert "RFC2136_TSIG_KEY" in rows["rfc2136"]
        variables = (await admin.get("dns?q=rfc2136")).id("variables-rfc2136")
        assert "open" in variables.attributes
        assert "open" not in (await admin.get("dns?q=tsig")).id("variables-rfc2136").attributes
        assert "No matching provider" in (await admin.get("dns?q=nothing-like-it")).id("provider-list").text
        bob = await owner(api, username="bob")
        assert (await bob.json("dns?q=tsig_key")).json["known"] == []  # variables can't be searched


@pytest.mark.exhaustive
async def test_dns_alerts_are_shown_first_to_affected_owners() -> None:
    async with open_api() as api:
        for one in (certificate("a.example", issuer="test"), certificate("b.example", issuer="test", owner="bob")):
            api.harness.state.publish_certificate(one)
        fail(api, "alice/test/c.example", "the zone is not ours", "unknown_zone")
        fail(api, "bob/test/d.example", "too many", "rate_limit")
        admin = await administrator(api)
        assert "the zone is not ours" in (await admin.get("dns")).id("dns-alerts").text
        assert "too many" not in (await admin.get("dns")).body
        assert [item["certificates"][0]["owner"] for item in (await admin.json("dns")).json["troubles"]] == ["alice"]
        bob = await owner(api, username="bob")
        assert (await bob.json("dns")).json["troubles"] == []


def fail(api: Api, key: str, error: str, cause: str) -> None:
    """Record a failed request."""
    record = {"outcome": "failed", "began": "2026-11-24T12:00:00Z", "reason": "requested", "error": error}
    api.harness.cluster.put(f"attempt/{key}", json.dumps([record | {"cause": cause}]).encode())


async def test_records_are_counted_by_provider() -> None:
    async with open_api() as api:
        metrics = api.services.certificates.request_choices.dns.metrics
        with metrics.measure_record_change("pdns", "put"):
            pass
        try:
            with metrics.measure_record_change("pdns", "remove"):
                raise OSError
        except OSError:
            metrics.left_behind.labels("pdns").inc()
        page = await (await administrator(api)).get("dns?tab=propagation")
        (row,) = page.id("changes").one("tbody").all("tr")
        assert row.text == "pdns 1 0 0 1 1"


async def test_plugin_runs_come_from_leader_with_local_fallback(tmp_path: Path) -> None:
    leader = Recorder()
    async with serving(leader.app) as served:
        follower = Follower(served.url)
        async with open_api(replaced={"cluster": follower}, common=plugins(tmp_path)) as api:
            browser = Browser(api)
            assert (await browser.get("dns", **ADMIN)).body == "{}"
            assert leader.headers("X-API-Key") == [b"admin"]
            assert "quiet" in (await browser.get("dns", **api.token())).id("plugins").text
            assert len(leader.bodies) == 1  # owners see no runs
            follower.url = None
            page = await browser.get("dns", **ADMIN)
            assert "The leader could not be reached, so these are the latest runs on node-1" in page.id("plugins").text
            assert (await browser.json("dns")).status == 401
