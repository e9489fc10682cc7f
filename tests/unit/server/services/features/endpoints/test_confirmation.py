"""Administrators confirm LAN addresses. The network is simulated, so no test connects to any of these addresses."""

from __future__ import annotations

from ipaddress import ip_address
from unittest import mock

import pytest
from structlog.testing import capture_logs

from acme_manager.common.config.model import CommonConfig
from acme_manager.common.errors import Conflict
from acme_manager.domain.endpoints.endpoint import MonitoredEndpoint
from tests.unit.admin_cli.declarative.site import Site
from tests.unit.server.api.socket_server import serving
from tests.unit.server.services.features.endpoints.monitoring import SHOP, issue_chain, open_monitor
from tests.unit.server.services.harness import ALICE, certificate_params
from tests.unit.server.web.access.helpers import configure_common
from tests.unit.server.web.browser import administrator

pytestmark = pytest.mark.exhaustive

NAS = "192.168.1.20"
FIREWALL = "fd12::1"
COMMON = CommonConfig(admin_lan_endpoints=True, admin_key_downloads=True, endpoint_allow_public=False)


async def list_contacted(monitor, *addresses):
    """Let every name resolve to these addresses, and return where the next checks connect."""
    monitor.network.servers = dict.fromkeys(addresses, issue_chain())
    monitor.network.connections.clear()
    await monitor.run_checks(hours=2)
    return {(target.host, target.port) for target in monitor.network.connections}


async def list_confirmed(monitor):
    return {endpoint["address"]: endpoint["confirmed_addresses"] for endpoint in await monitor.send("GET", "endpoints")}


async def test_confirmation_covers_only_its_endpoint_and_addresses():
    async with open_monitor(common=COMMON) as monitor:
        alice = monitor.api.token()
        monitor.network.servers = {}  # a name without addresses is accepted
        await monitor.send("POST", "endpoints", {"address": f"{SHOP}:22"}, headers=alice, status=201)
        monitor.network.servers = {NAS: issue_chain()}
        assert (await monitor.add(status=400))["unconfirmed_addresses"] == [NAS]
        await monitor.add(confirmed_addresses=[NAS])

        bob = monitor.api.token(username="bob")
        assert NAS not in str(await monitor.send("POST", "endpoints", {"address": SHOP}, headers=bob, status=400))
        for caller, port, address in ((bob, 443, NAS), (alice, 22, NAS), (alice, 443, FIREWALL)):
            body = {"address": f"{SHOP}:{port}", "confirmed_addresses": [address]}
            await monitor.send("POST", "endpoints", body, headers=caller, status=403)
        await monitor.send("POST", "endpoints", {"address": SHOP, "allow_untrusted": True}, headers=alice)
        assert await list_contacted(monitor, NAS, FIREWALL, "192.168.1.21") == {(NAS, 443)}

        assert not await list_contacted(monitor, FIREWALL)
        assert (await monitor.add(status=400))["unconfirmed_addresses"] == [FIREWALL]
        await monitor.add(confirmed_addresses=[FIREWALL], status=200)
        assert await list_contacted(monitor, NAS, FIREWALL) == {(FIREWALL, 443)}

        configure_common(monitor.api.services, admin_lan_endpoints=CommonConfig().admin_lan_endpoints)
        assert not await list_contacted(monitor, NAS, FIREWALL)
        assert "admin_lan_endpoints" in str(await monitor.add(NAS, confirmed_addresses=[NAS], status=400))


async def test_only_lan_addresses_can_be_confirmed():
    addresses = (
        "127.0.0.1",
        "::1",
        "::ffff:127.0.0.1",
        "169.254.169.254",
        "100.100.100.200",
        "fd00:ec2::254",
        "192.0.2.1",
    )
    async with open_monitor(common=COMMON) as monitor:
        services = monitor.api.services.features.endpoints
        texts = (*addresses, "10.0.0.0/8", "fd12::1%eth0", "nas")
        for text in texts:
            assert "can't be confirmed" in (await monitor.add(confirmed_addresses=[text], status=400))["detail"]
        tampered = MonitoredEndpoint(owner="alice", host=SHOP, port=443, confirmed_addresses=texts)
        assert all(map(services.checker.get_address_policy(tampered).explain_refusal, map(ip_address, addresses)))
        with pytest.raises(Conflict):
            await services.store.save("alice", [tampered])


@pytest.mark.parametrize(
    ("page", "query", "fields"),
    [
        ("endpoint-form", "owner=alice", {"address": SHOP}),
        ("endpoints-of-certificate", "certificate=alice/web", {}),
        ("certificate-key", "owner=alice&name=web", {"address": SHOP}),
        ("certificate-pkcs12", "owner=alice&name=web", {"address": SHOP, "password": "long password"}),
    ],
)
async def test_each_form_asks_once(page, query, fields):
    async with open_monitor(common=COMMON) as monitor:
        await monitor.api.harness.certificates.request(ALICE, certificate_params(domain=SHOP, name="web"))
        monitor.network.servers = {NAS: issue_chain()}
        admin = await administrator(monitor.api)
        question = await admin.submit((await admin.get(f"{page}?{query}")).form(page), **fields)
        assert f"Let the server connect to {NAS}" in question.text
        await admin.submit(question.form(page), **fields)
        assert not await list_confirmed(monitor)
        await admin.submit(question.form(page), **fields, confirmed_addresses=NAS)
        assert await list_confirmed(monitor) == {f"{SHOP}:443": [NAS]}


@pytest.mark.parametrize("interface", ["ui", "cli"])
async def test_import_asks_once_for_all_lan_addresses(monkeypatch, tmp_path, interface):
    async def resolve(host):
        return {ip_address(NAS if host == SHOP else host)}

    text = f"Gerät;Host;Port\nMail;{SHOP};587\nGate;{FIREWALL};\nLocal;127.0.0.1;\nOld;{SHOP};\nURL;https://a:secret@b;"
    async with open_monitor(common=COMMON) as monitor, serving(monitor.api.app) as server:
        monkeypatch.setattr(monitor.api.services.features.endpoints.checker._prober, "resolve", resolve)
        await monitor.add(confirmed_addresses=[NAS], allow_untrusted=True)
        await monitor.send("POST", "endpoints/import", {"owner": "alice", "text": text}, status=400)
        alice = monitor.api.token()
        preview = await monitor.send("POST", "endpoints/import", {"text": text, "preview": True}, headers=alice)
        assert NAS not in str(preview)
        assert "secret" not in str(preview)
        await monitor.send(
            "POST", "endpoints/import", {"text": text, "confirmed_addresses": [NAS]}, headers=alice, status=400
        )
        if interface == "ui":
            admin = await administrator(monitor.api)
            page = await admin.submit(
                (await admin.get("endpoints-import?owner=alice")).form("endpoints-import"), text=text
            )
            assert len(await list_confirmed(monitor)) == 1
            await admin.submit(page.form("endpoints-import"))
            shown = page.text
        else:
            (tmp_path / "list.csv").write_bytes(text.encode("utf-8-sig"))
            arguments = ("import", str(tmp_path / "list.csv"), "--owner=alice", "-y")
            await Site(server).run("endpoint", None, *arguments, "--dry-run")
            assert len(await list_confirmed(monitor)) == 1
            shown = (await Site(server).run("endpoint", None, *arguments)).stderr
        assert f"at {NAS}" in shown
        assert preview["address_column"] == "Host"
        assert "column Host" in shown.replace("'", "")
        assert "The ports come from the column 'Port'." in shown
        assert {
            endpoint["address"]: (endpoint["confirmed_addresses"], endpoint["starttls"], endpoint["allow_untrusted"])
            for endpoint in await monitor.send("GET", "endpoints")
        } == {
            f"{SHOP}:443": ([NAS], "", True),
            f"{SHOP}:587": ([NAS], "smtp", False),
            f"[{FIREWALL}]:443": ([FIREWALL], "", False),
        }


async def test_commands_and_apply_confirm_the_addresses_of_each_name(monkeypatch):
    async def resolve(host):
        return {ip_address(FIREWALL if host == "gate.example.test" else NAS)}

    async with open_monitor(common=COMMON) as monitor, serving(monitor.api.app) as server:
        monkeypatch.setattr(monitor.api.services.features.endpoints.checker._prober, "resolve", resolve)
        params = certificate_params(domain=SHOP, san="gate.example.test", name="web")
        await monitor.api.harness.certificates.request(ALICE, params)
        site = Site(server)
        download = ("certificate", None, "download", "web", "--part", "key", "--monitor", f"{SHOP}:8443")
        assert f"--confirm-address {NAS}" in (await site.run(*download)).stderr
        assert "PRIVATE KEY" in (await site.run(*download, "--confirm-address", NAS)).stdout
        confirm = mock.Mock()
        with mock.patch.multiple(
            "acme_manager.admin_cli.prompts.address_confirmation", can_prompt=lambda: True, confirm=confirm
        ):
            await site.run("endpoint", None, "add-certificate", "web", "--no-wait")
        confirm.assert_called_once()

        text = f"version: 1\nendpoints:\n- owner: alice\n  address: {NAS}\n"
        assert "confirmed_addresses" in (await site.run("diff", text)).stderr
        with capture_logs():  # the server's log would mix with the command's output
            assert await site.apply(f"{text}  confirmed_addresses: [{NAS}]")
            assert not await site.apply(text)
            assert not await site.apply((await site.run("export")).stdout)
        assert await list_confirmed(monitor) == {
            f"{SHOP}:443": [NAS],
            f"{SHOP}:8443": [NAS],
            f"{NAS}:443": [NAS],
            "gate.example.test:443": [FIREWALL],
        }
