"""An issuer's default key type applies to new certificates, also to keys on hosts, and never to existing ones."""

from __future__ import annotations

import pytest

from acme_manager.domain.certificates.certificate import CertificateId
from acme_manager.domain.certificates.keys import encryption_to_key_type
from tests.unit.admin_cli.declarative.site import open_site
from tests.unit.host_keys.cluster import SITES, open_cluster
from tests.unit.host_keys.machine import Machine
from tests.unit.server.api.harness import open_api
from tests.unit.server.api.hosts.migrating_host import BLOG, SHOP, MigratingHost, make_lookup, propose
from tests.unit.server.api.hosts.syncing_host import SyncingHost, open_sync_api
from tests.unit.server.api.issuers.issuer_settings import CA, send
from tests.unit.server.services.certificates.helpers import csr_for
from tests.unit.server.services.harness import ALICE, certificate_params
from tests.unit.server.services.orders.faulty_ca import reconfigure
from tests.unit.server.web.browser import administrator

pytestmark = pytest.mark.exhaustive

P256, P384 = "ec256", "ec384"


def get_key_type(certificate):
    return encryption_to_key_type(certificate.encryption)


async def test_default_applies_only_to_new_certificates_that_choose_no_key():
    async with open_api() as api:
        certificates = api.harness.certificates

        def params(name, **fields):
            return certificate_params(issuer="ca", domain=f"{name}.example.com", name=name, san="", **fields)

        async def request(name, **fields):
            return get_key_type((await certificates.request(ALICE, params(name, **fields))).certificate)

        await send(api, "PUT /issuers/ca", 201, CA)
        assert await request("old", key_type="") == P256
        assert "default_key_type" in str(await send(api, "PUT /issuers/ca", 400, CA | {"default_key_type": "ec521"}))
        assert (await send(api, "PUT /issuers/ca", 200, CA | {"default_key_type": "EC384"}))["default_key_type"] == P384
        assert await request("new", key_type="") == P384
        assert await request("own", key_type=P256) == P256
        assert await request("csr", key_type="", csr=csr_for("csr.example.com")) == P256

        for name, key_type in (("old", P256), ("new", P384)):
            order_count = len(api.harness.ca.placed)
            await certificates.update(ALICE, params(name, key_type="", labels="env=prod"))
            assert len(api.harness.ca.placed) == order_count
            renewed = await certificates.renew(CertificateId("alice", name=name), "test")
            assert get_key_type(renewed.certificate) == key_type

        assert not (await send(api, "PUT /issuers/ca", 200, CA | {"default_key_type": ""}))["default_key_type"]
        assert get_key_type((await certificates.renew(CertificateId("alice", name="new"), "test")).certificate) == P384


async def test_forms_keep_and_show_the_default():
    async with open_api() as api:
        await send(api, "PUT /issuers/ca", 201, CA)
        browser = await administrator(api)
        await browser.submit((await browser.get("issuer-edit?edited=ca")).form("issuer-edit"), default_key_type="EC384")
        await browser.submit((await browser.get("issuer-edit?edited=ca")).form("issuer-edit"), description="Ours")
        assert "ECDSA P-384" in (await browser.get("issuer?name=ca")).id("settings").text
        assert "Default of the issuer" in (await browser.get("certificate-request")).body

        await api.harness.certificates.request(ALICE, certificate_params(issuer="ca", name="new", key_type=""))
        assert ">Unchanged<" in (await browser.get("certificate-update?owner=alice&name=new")).body


async def test_unchanged_key_type_replaces_no_pinned_key():
    async with open_api() as api:
        await send(api, "PUT /issuers/ca", 201, CA | {"default_key_type": P384})
        params = certificate_params(issuer="ca", name="new", key_type="", reuse_key=True)
        await api.harness.certificates.request(ALICE, params)
        browser = await administrator(api)
        form = (await browser.get("certificate-update?owner=alice&name=new")).form("certificate-update")
        for key_type, is_replaced in (("", False), ("EC384", False), ("EC256", True)):
            values = {**form.values, "key_type": key_type, "san": "added.example.com"}
            assert ("The pinned key" in (await browser.post("certificate-update-check", values)).text) is is_replaced


async def test_client_that_omits_the_setting_keeps_it():
    async with open_api() as api:
        await send(api, "PUT /issuers/ca", 201, CA | {"default_key_type": P384})
        assert (await send(api, "PUT /issuers/ca", 200, CA))["default_key_type"] == P384


async def test_second_apply_keeps_the_key_type_that_the_file_omits():
    text = f"""\
version: 1
issuers: [{{name: ca, ca_dir_url: "{CA["ca_dir_url"]}", default_key_type: ec384}}]
certificates: [{{owner: web, name: www, issuer: ca, domain: a.example}}]
"""
    async with open_site() as site:
        await site.apply(text)
        assert get_key_type(site.server.api.harness.state.certificates.get("web/www")) == P384
        assert (await site.run("diff", text)).exit_code == 0

        without_default = text.replace(", default_key_type: ec384", "").partition("certificates:")[0]
        await site.apply(without_default)
        assert not site.server.api.services.settings.get_default_key_type("ca")


async def test_host_generates_and_renews_a_key_of_the_default_type(tmp_path, autojump_clock):
    async with open_cluster() as cluster:
        reconfigure(cluster.api.harness, "test", default_key_type=P384)
        machine = Machine(cluster, tmp_path / "web", "web", SITES[0])
        await machine.install()
        first = machine.certificate
        assert (get_key_type(first), bool(first.key_token), machine.problems) == (P384, True, ())

        await cluster.api.harness.certificates.renew(first.id, "test")
        assert get_key_type(machine.certificate) == P384


async def test_sync_is_told_the_default():
    async with open_sync_api() as api:
        host = await SyncingHost.enroll(api, "web", SHOP)
        reconfigure(api.harness, "test", default_key_type=P384)
        assert (await host.examine(propose(BLOG)))["certificates"][BLOG]["key_type"] == P384


async def test_host_still_gets_an_existing_certificate_with_another_key_type():
    async with open_api(lookup=make_lookup()) as api:
        await api.harness.certificates.request(ALICE, certificate_params(domain=SHOP, san=""))
        reconfigure(api.harness, "test", default_key_type=P384)
        host = await MigratingHost.create(api.client)
        assert not (await host.examine(propose(SHOP)))["key_types"]
