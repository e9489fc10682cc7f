"""Bulk replacement, in scenarios modeled on real mass replacement incidents."""

from __future__ import annotations

import signal
from pathlib import Path
from typing import Any

import attrs
import httpx
import yaml
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ec import EllipticCurvePublicKey
from cryptography.hazmat.primitives.asymmetric.rsa import RSAPublicKey
from cryptography.hazmat.primitives.serialization import load_pem_private_key

from acme_manager.domain.alerts.runbook import get_runbook_entry
from acme_manager.domain.certificates.keys import compute_ari_certificate_id
from tests.integration.site import Site, case, eventually, leaf, open_site
from tests.support.agent import agent_of
from tests.support.node import AS_ADMINISTRATOR
from tests.support.servers.ari import ari_front

PATH = "/api/v1/certificate"
MANY = 10  # windows that a CA moves simultaneously


@attrs.frozen(kw_only=True)
class Fleet:
    """Certificates of an owner, and an administrator who replaces them."""

    site: Site
    owner: httpx.AsyncClient
    admin: httpx.AsyncClient

    async def get(self, domain: str, issuer: str = "pebble") -> dict[str, Any]:
        return dict((await self.owner.get(f"{PATH}/{issuer}/{domain}")).raise_for_status().json())

    async def request(self, domain: str, issuer: str = "pebble", **others: Any) -> dict[str, Any]:
        body = {"issuer": issuer, "domain": domain, **others}
        return dict((await self.owner.post(PATH, json=body)).raise_for_status().json())

    async def replace(self, **selection: Any) -> dict[str, Any]:
        """Replace what is selected; return the preview, once all of it is done."""
        preview = await self.admin.post("/api/v1/operations/replace", json={**selection, "preview": True})
        begun = (await self.admin.post("/api/v1/operations/replace", json=selection)).raise_for_status().json()

        async def done() -> bool:
            return bool((await self.admin.get(f"/api/v1/operations/{begun['id']}")).json()["state"] == "done")

        await eventually(done)
        return dict(preview.raise_for_status().json())


async def check_key_type_change_persists(fleet: Fleet) -> None:
    domains = "old.example.test", "kept.example.test"
    for domain in domains:
        assert isinstance(leaf(await fleet.request(domain, key_type="rsa2048")).public_key(), RSAPublicKey)
    await fleet.replace(names=["old.*"], key_types=["rsa2048"], new_key_type="ec256")
    for _ in range(2):
        now = await fleet.get("old.example.test")
        assert isinstance(leaf(now).public_key(), EllipticCurvePublicKey)
        assert load_pem_private_key(now["private_key"].encode(), None).public_key() == leaf(now).public_key()
        for domain in domains:
            renewed = await fleet.owner.post(f"{PATH}/renew", json={"issuer": "pebble", "domain": domain})
            renewed.raise_for_status()
    assert isinstance(leaf(await fleet.get("kept.example.test")).public_key(), RSAPublicKey)


async def check_host_generated_key_follows_agent_configuration(fleet: Fleet, folder: Path) -> None:
    agent = agent_of(folder, fleet.site.node.url, fleet.site.node.token)
    entry = {"issuer": "pebble", "domain": "host.example.test"}
    agent.configure({**entry, "key_type": "rsa2048"})
    assert (await agent.once()).problems == []
    preview = await fleet.replace(key_types=["rsa2048"], new_key_type="ec256")
    assert [item["key"] for item in preview["unable"]] == ["alice/pebble/host.example.test"]
    agent.configure({**entry, "key_type": "ec256"})
    assert (await agent.once()).problems == []
    files = agent.certificates / "pebble"
    installed = x509.load_pem_x509_certificate((files / "host.example.test.crt").read_bytes())
    key = load_pem_private_key((files / "host.example.test.key").read_bytes(), None)
    assert isinstance(installed.public_key(), EllipticCurvePublicKey)
    assert key.public_key() == installed.public_key()


async def check_replacement_by_serial_number(fleet: Fleet) -> None:
    before = leaf(await fleet.get("old.example.test")).serial_number
    number = before.to_bytes(20).lstrip(b"\0").hex(":").upper()
    await fleet.replace(serials=[number])
    assert leaf(await fleet.get("old.example.test")).serial_number != before


async def check_replacement_by_renewal_window(fleet: Fleet) -> None:
    async with ari_front(fleet.site.ca.directory) as windows:
        file = fleet.site.node.folder / "config.yml"
        config = yaml.safe_load(file.read_text())
        config["issuer"]["ari"] = {**config["issuer"]["pebble"], "ca_dir_url": windows.directory}
        file.write_text(yaml.safe_dump(config))
        fleet.site.node.program.send(signal.SIGHUP)
        domains = [f"{number}.example.test" for number in range(MANY)]

        async def configured() -> bool:
            return (await fleet.owner.post(PATH, json={"issuer": "ari", "domain": domains[0]})).is_success

        async def has_renewal_info() -> bool:
            listed = (await fleet.owner.get(f"{PATH}/metadata")).json()
            return sum("ari" in entry["renewal"] for entry in listed if entry["issuer"] == "ari") == MANY

        await eventually(configured)
        made = [await fleet.get(domains[0], "ari"), *[await fleet.request(domain, "ari") for domain in domains[1:]]]
        await eventually(has_renewal_info)
        windows.doomed |= {compute_ari_certificate_id(issued["cert"]) for issued in made}
        await fleet.replace(issuers=["ari"], ari=True)
        now = {leaf(await fleet.get(domain, "ari")).serial_number for domain in domains}
        assert not {leaf(issued).serial_number for issued in made} & now
        home = (await fleet.admin.get("/ui/", headers={"Accept": "application/json"})).json()
        assert get_runbook_entry("windows").format_title("ari") in [alert["title"] for alert in home["troubles"]]


async def test_bulk_replacement_reissues_selection_with_requested_key_types(tmp_path: Path) -> None:
    async with (
        open_site(tmp_path) as site,
        site.node.client() as owner,
        site.node.anonymous(**AS_ADMINISTRATOR) as admin,
    ):
        fleet = Fleet(site=site, owner=owner, admin=admin)
        with case("another type of key"):
            await check_key_type_change_persists(fleet)
        with case("a host with a key of its own"):
            await check_host_generated_key_follows_agent_configuration(fleet, tmp_path)
        with case("serial numbers"):
            await check_replacement_by_serial_number(fleet)
        with case("renewal windows"):
            await check_replacement_by_renewal_window(fleet)
