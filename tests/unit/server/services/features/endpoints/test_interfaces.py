"""Endpoints through the CLI, `apply`, the web UI and the agent. Handshakes go to servers that the tests start."""

from __future__ import annotations

from pathlib import Path

import attrs
import pytest
import trio
import trustme
from prometheus_client import CollectorRegistry
from structlog.testing import capture_logs

from acme_manager.agent.flags import AgentFlags
from acme_manager.agent.host.identity import get_reported_host_name
from acme_manager.agent.run.endpoint_checks import AgentEndpointChecker
from acme_manager.agent.run.runner import AgentRunner
from tests.unit.admin_cli.declarative.site import Site, open_site
from tests.unit.agent.verification.scripted_server import context, long_probe_timeout, server  # noqa: F401 a fixture
from tests.unit.server.api.harness import Api
from tests.unit.server.api.socket_server import open_server
from tests.unit.server.services.features.endpoints.monitoring import LOOPBACK_CONFIG, SHOP, issue_chain, open_monitor
from tests.unit.server.services.harness import ALICE, certificate_params
from tests.unit.server.web.browser import owner

pytestmark = pytest.mark.exhaustive

POP3 = [(b"", b"+OK\r\n"), (b"STLS\r\n", b"+OK\r\n")]


async def check_continuously(api: Api) -> None:
    """Do the work of the leader's worker, which a test node does not run."""
    while True:
        await api.services.features.endpoints.checker.check_due_endpoints()
        await trio.sleep(0.05)


async def test_server_and_agent_check_a_real_service(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("acme_manager.common.tls_probe.endpoint._ADDRESS_TIMEOUT_SECONDS", 120.0)
    root = trustme.CA()
    root.cert_pem.write_to_path(tmp_path / "root.pem")
    common = attrs.evolve(LOOPBACK_CONFIG, endpoint_ca_bundle=tmp_path / "root.pem")
    tls = context(root.create_child_ca().issue_cert(SHOP))
    async with open_server(common=common) as node, server(tls, POP3) as target:

        async def run(line: str, expect: int = 0) -> str:
            with capture_logs():
                result = await Site(node).run("endpoint", None, *line.split())
            assert result.exit_code == expect, result
            return result.stdout + result.stderr

        address = f"127.0.0.1:{target.port}"
        add = f"add {address} --server-name {SHOP} --owner alice"
        await run(f"add {address}/pop3 --owner alice --no-wait")
        assert "subjectAltName" in await run(f"check {address}", expect=4)
        await run(f"remove {address} --yes")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(check_continuously, node.api)
            assert "select its protocol (--starttls)" in await run(add)
            assert "Healthy" in await run(f"{add} --starttls pop3")
            nursery.cancel_scope.cancel()
        assert "Healthy" in await run(f"check {address}")
        await run(f"remove {address} --yes")

        await run(f"{add} --starttls pop3 --agent {get_reported_host_name()}")
        config = tmp_path / "client.yml"
        bearer = node.api.token()["Authorization"].removeprefix("Bearer ")
        flags = AgentFlags(config_path=str(config), manager_url=f"{node.url}/api/v1", manager_token=bearer)
        runner = AgentRunner.from_flags(flags, {}, CollectorRegistry())
        for networks, expected in (
            ("", "Not verified"),
            ("", "Checks start only if that host is among the hosts"),
            ("127.0.0.2", "outside the allowed"),
            ("127.0.0.1", "Healthy"),
        ):
            config.write_text(f"common: {{discover: false, verify: false, endpoint_networks: [{networks}]}}")
            runner.load_config()
            assert "Requested a check" in await run(f"check {address}")
            await AgentEndpointChecker(runner).check_due_endpoints()
            assert expected in await run(f"show {address}")
        assert address in await run("list --health healthy")


async def test_skipped_names_and_addresses_are_shown_on_the_pages() -> None:
    async with open_monitor() as monitor:
        monitor.api.harness.ca.now = monitor.api.services.clock.now
        request = {"name": "shop", "issuer": "test", "domain": SHOP, "san": f"www.{SHOP}"}
        issued = await monitor.send("POST", "certificate", request, headers=monitor.api.token(), status=201)
        monitor.network.servers = dict.fromkeys(["127.0.0.1", "127.0.1.1"], issued["cert"])
        endpoint = await monitor.add(allow_untrusted=True)
        await monitor.run_checks(hours=2)
        alice = await owner(monitor.api)
        for path in ("endpoints", f"endpoint?id={endpoint['id']}"):
            assert "An address was skipped" in (await alice.get(path)).text
        page = await alice.get("certificate?owner=alice&name=shop&tab=deployments")
        assert "has not been checked completely" in str(await monitor.send("GET", "certificates"))
        assert "No endpoint checks these names: www." in page.text


async def test_apply_creates_updates_exports_and_prunes_endpoints() -> None:
    name = f"web/{SHOP}:443 via gateway"
    text = f"""
version: 1
certificates: [{{owner: web, name: shop, issuer: test, domain: {SHOP}}}]
endpoints:
- {{owner: web, address: {SHOP.upper()}, agent: gateway, certificate: web/shop}}
"""
    async with open_site() as site:
        assert "endpoints" not in (await site.run("export")).stdout
        assert (await site.apply(text))[name]["action"] == "create"
        assert not await site.apply(text)
        assert not await site.apply((await site.run("export")).stdout, "--prune")
        duplicate = await site.run("diff", f"{text}- {{owner: web, address: '{SHOP}:443', agent: gateway}}")
        assert "declared twice" in duplicate.stderr
        assert "endpoints[1].address" in (await site.run("diff", f"{text}- {{owner: web, address: 'a:b'}}")).stderr
        changed = text.replace("certificate: web/shop", "allow_untrusted: true")
        assert (await site.apply(changed))[name]["action"] == "update"
        assert (await site.apply("{version: 1, endpoints: []}", "--prune"))[name]["action"] == "delete"
        assert not site.services.features.endpoints.registry.count_of_owner("web")


async def test_owner_adds_checks_edits_and_removes_an_endpoint_in_the_web_ui() -> None:
    async with open_monitor() as monitor:
        monitor.network.servers["127.0.0.1"] = issue_chain("other.test")
        alice = await owner(monitor.api)
        form = (await alice.get("endpoint-form")).form("endpoint-form")
        assert "address" in (await alice.submit(form, address="a:b")).wrong()
        page = await alice.follow(await alice.submit(form, address=SHOP))
        assert "Outage" in (await alice.follow(await alice.submit(page.form("endpoint")))).text
        for address in ("endpoints?health=outage", "health", ""):
            assert SHOP in (await alice.get(address)).text

        (endpoint,) = await monitor.send("GET", "endpoints")
        bob = await owner(monitor.api, username="bob")
        for text in (SHOP, f"https://{SHOP}/", "127.0.0.1"):
            assert endpoint["id"] in [hit["id"] for hit in (await monitor.send("GET", f"search?q={text}"))["results"]]
            for browser in (alice, bob):
                links = [link["href"] for link in (await browser.get(f"find?q={text}")).id("hits").all("a")]
                assert (f"endpoint?id={endpoint['id']}" in links) == (browser is alice)
        form = (await alice.get(f"endpoint-form?id={endpoint['id']}")).form("endpoint-form")
        await alice.submit(form, allow_untrusted="on")
        assert await monitor.run_checks() == ("healthy", [])
        form = (await alice.get("endpoint-form")).form("endpoint-form")
        assert "already monitored" in (await alice.submit(form, address=SHOP)).wrong()["address"]
        assert (await monitor.send("GET", "endpoints"))[0]["allow_untrusted"]
        assert (await alice.submit(form, address=SHOP, allow_untrusted="on")).status == 303
        form = (await alice.get(f"endpoint-remove?id={endpoint['id']}")).form("endpoint-remove")
        assert "No endpoints are monitored" in (await alice.follow(await alice.submit(form))).text


async def test_monitoring_all_names_keeps_the_settings_of_an_existing_endpoint() -> None:
    async with open_monitor() as monitor:
        params = certificate_params(domain=SHOP.partition(":")[0])
        stored = await monitor.api.services.certificates.actions.request(ALICE, params)
        body = {"certificate": stored.certificate.key}
        for settings in ({"allow_untrusted": True, "starttls": "smtp"}, {}):
            (endpoint,) = (await monitor.send("POST", "endpoints/from-certificate", body | settings))["endpoints"]
            assert (endpoint["allow_untrusted"], endpoint["starttls"]) == (True, "smtp")
