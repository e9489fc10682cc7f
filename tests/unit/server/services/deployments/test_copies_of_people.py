"""Which downloads count as a person's copy, and who may name or end such a copy."""

from __future__ import annotations

import pytest

from acme_manager.domain.access.token import Scope
from tests.support.admin_cli import run_cli
from tests.unit.server.api.socket_server import serving
from tests.unit.server.services.certificates.helpers import csr_for
from tests.unit.server.services.deployments.site import DOMAIN, open_site
from tests.unit.server.web.browser import owner

INTERACTIVE_CLI = "acme-manager/1 (interactive)"


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("key_holder", "program", "part", "is_reminded"),
    [
        ("device", INTERACTIVE_CLI, "fullchain", True),
        ("device", INTERACTIVE_CLI, "leaf", True),
        ("device", INTERACTIVE_CLI, "chain", False),
        ("device", "monitoring/1", "leaf", False),
        ("agent", INTERACTIVE_CLI, "leaf", False),
        ("server", INTERACTIVE_CLI, "leaf", False),
    ],
)
async def test_certificate_without_its_key_is_a_copy_only_for_a_persons_csr(key_holder, program, part, is_reminded):
    async with open_site() as site:
        await site.create(**({} if key_holder == "server" else {"csr": csr_for(DOMAIN)}))
        if key_holder == "agent":
            report = {"host": "web", "certificates": [{"name": "www"}]}
            await site.send("POST", "certificate/report", report, headers=site.api.token(Scope.READ), status=204)
        await site.fetch(program=program, path=f"certificates/download?name=www&part={part}")
        await site.renew()
        titles = [alert["title"] for alert in await site.send("GET", "alerts")]
        assert any(title.startswith("Replace the downloaded file") for title in titles) == is_reminded


@pytest.mark.exhaustive
async def test_copy_for_a_csr_is_named_and_replaced_in_the_web_ui():
    async with open_site() as site:
        await site.create(csr=csr_for(DOMAIN))
        browser = await owner(site.api)

        async def download(link_text, **fields):
            page = await browser.get("certificate?owner=alice&name=www&tab=deployments")
            (link,) = [link for link in page.root.all("a") if link_text in link.text]
            return await browser.submit((await browser.get(link["href"])).form("certificate-copy"), **fields)

        assert (await download("for a device", place="Printer", leaf="on")).body.count("BEGIN CERTIFICATE") == 1
        await site.renew()
        assert await site.list_places() == {"Printer": "Download outdated"}
        await download("Download PEM")
        assert await site.list_places() == {"Printer": "Downloaded"}


@pytest.mark.exhaustive
async def test_copy_for_a_csr_is_named_and_replaced_in_a_terminal(tmp_path, monkeypatch):
    monkeypatch.setattr("acme_manager.admin_cli.api.client.can_prompt", lambda: True)
    async with open_site() as site, serving(site.api.app) as server:
        environ = {"ACME_MANAGER_URL": server.url, "ACME_MANAGER_TOKEN": site.token["Authorization"].split()[1]}

        async def download(*options):
            return (await run_cli("certificate", "download", "www", *options, environ=environ)).exit_code

        await site.create(csr=csr_for(DOMAIN))
        assert await download("--dry-run") == 0
        assert await download("--part", "chain", "--place", "Printer") != 0
        assert await site.list_places() == {}
        for options in (["-o", str(tmp_path)], ["--part", "leaf"]):
            assert await download("--place", "Printer", *options) == 0
            assert await site.list_places() == {"Printer": "Downloaded"}
            await site.renew()
            assert await site.list_places() == {"Printer": "Download outdated"}
        assert [path.name for path in tmp_path.iterdir()] == ["www.crt"]
        assert await download("--part", "leaf", "--place", "Printer", "--monitor", "127.0.0.1:8443") == 0
        assert len(await site.send("GET", "endpoints")) == 1


async def test_certificate_alone_does_not_replace_a_copy_with_a_key():
    async with open_site() as site:
        await site.create()
        await site.download(place="IIS")
        await site.renew()
        await site.send("POST", "certificates/download?owner=alice", {"name": "www", "place": "IIS"}, status=400)
        assert await site.list_places() == {"IIS": "Download outdated"}


@pytest.mark.exhaustive
@pytest.mark.parametrize("machine", ["agent", "acme-client"])
@pytest.mark.parametrize("route", ["certificates/key", "certificates/download"])
async def test_machine_can_neither_name_nor_end_a_copy(machine, route):
    async with open_site() as site:
        await site.create(**({"csr": csr_for(DOMAIN)} if route == "certificates/download" else {}))
        body = {"name": "www", "place": "Download by Anna"}
        await site.send("POST", route, body, headers=site.token)
        await site.renew()

        token = site.api.token(Scope.READ, Scope.CREATE, Scope.UPDATE, machine=machine, purpose="Anna")
        await site.send("POST", route, body, headers=token, status=403)
        await site.send("POST", route, {"name": "www", "address": "127.0.0.1:8443"}, headers=token, status=403)
        await site.send("POST", "certificate/forget-copy", body, headers=token, status=403)
        for program in (INTERACTIVE_CLI, "manual-download"):
            await site.fetch(program=program, token=token)
            await site.fetch(program=program, token=token, path="certificates/download?name=www")
        (copy,) = [place for place in (await site.read_details())["places"] if place["kind"] == "manual_download"]
        assert (copy["place"], copy["display_status"]["label"]) == ("Download by Anna", "Download outdated")
