"""An edit whose new version another holder may reject, or can't use, needs a confirmation on every interface."""

from __future__ import annotations

from functools import partial

import click
import pytest
from structlog.testing import capture_logs

from acme_manager.common.config.model import ApiKey, CommonConfig
from acme_manager.domain.access.token import hash_secret
from acme_manager.domain.certificates.certificate import CertificateId
from acme_manager.domain.hosts.host_report import AgentHostReport, InstalledCertificate
from tests.fakes.hierarchy import make_ca, to_pem
from tests.fakes.offline_ca import CA_BUNDLE, ROOT, sign_csr
from tests.unit.admin_cli.small_site import Site
from tests.unit.server.api.harness import ADMIN, open_api
from tests.unit.server.api.socket_server import serving
from tests.unit.server.services.certificates.helpers import csr_for
from tests.unit.server.services.features.imports.buyer import OWN_CSR, OWN_KEY, open_buyer
from tests.unit.server.services.harness import token_params
from tests.unit.server.services.orders.fallback_ca import second_ca
from tests.unit.server.services.orders.faulty_ca import STAGING_URL, reconfigure
from tests.unit.server.web.browser import administrator

pytestmark = pytest.mark.exhaustive

SHOP = "shop.example.com"
REQUEST = {"name": "shop", "issuer": "test", "domain": SHOP}
OTHER_CSR = {"csr": csr_for(SHOP)}
OTHER_ROOT = make_ca("Other Root")


def get_certificate(api):
    return api.services.certificates.actions.get_metadata(CertificateId("alice", name="shop"))


async def send(api, method, path, body=None, headers=ADMIN):
    response = await api.client.open(f"/api/v1/{path}", method=method, json=body, headers=headers)
    return response.status_code, await response.get_json()


async def create_token(api, **restrictions):
    params = token_params(username="alice", scope=("create", "read", "update"), **restrictions)
    token, secret = await api.services.access.tokens.create_token(params)
    return token.id, {"Authorization": f"Bearer {secret}"}


def report(api, token_id="", **fields):
    installed = InstalledCertificate(name="shop", fingerprint=get_certificate(api).fingerprint, **fields)
    host_report = AgentHostReport(host="web1", certificates=(installed,))
    api.services.hosts.reports.accept_report("alice", host_report, sender=token_id)


@pytest.mark.parametrize(
    ("holder", "caller", "settings", "edit", "reason"),
    [
        ("host", "admin", {}, {"issuer": "second"}, "another root"),
        ("host", "other", {}, {"move_to": "second"}, "another root"),
        ("host", "admin", {}, OTHER_CSR, "private key"),
        ("host", "admin", {"csr": csr_for(SHOP)}, OTHER_CSR, "private key"),
        ("host", "admin", {}, {"san": "shop.example.org"}, "no further version"),
        ("host", "admin", {}, {"issuer": "second", "revoke": True}, "another root"),
        ("script", "admin", {}, {"issuer": "second"}, "another root"),
        ("script", "other", {}, OTHER_CSR, "private key"),
        ("nobody", "admin", {}, {"issuer": "second"}, ""),
        ("host", "holder", {}, {"issuer": "second"}, ""),
        ("script", "holder", {}, {"issuer": "second"}, ""),
        ("host", "admin", {}, {"key_type": "ec384", "revoke": True}, ""),
        ("host", "other", {"csr": csr_for(SHOP)}, OTHER_CSR, ""),  # a renewal, as by a reinstalled host
        ("host", "admin", {}, OTHER_CSR | {"revoke": True, "reason": "keyCompromise"}, ""),
    ],
)
async def test_api_refuses_what_its_preview_predicts(holder, caller, settings, edit, reason):
    async with open_api(fallback={"second": second_ca()}) as api:
        holder_id, holder_headers = await create_token(api, domains=(SHOP,))
        _, other_headers = await create_token(api)
        headers = {"admin": ADMIN, "holder": holder_headers, "other": other_headers}[caller]
        await send(api, "POST", "certificate?owner=alice", REQUEST | settings)
        if holder == "host":
            report(api, holder_id, listed=bool(settings))
        elif holder == "script":
            assert (await send(api, "GET", "certificate/shop", headers=holder_headers))[0] == 200
        await api.services.activity.fetches.flush()
        serial = get_certificate(api).serial
        update = {field: edit[field] for field in ("issuer", "move_to", "csr") if field in edit}
        update |= {"id": "alice/shop", "names": [SHOP, edit.get("san", "")]}
        if edit.get("revoke"):
            update["revocation_reason"] = edit.get("reason", "superseded")
        _, preview = await send(api, "POST", "impact", {"action": "update", "certificate_updates": [update]}, headers)
        (impact,) = preview["impacts"]
        assert impact["needs_confirmation"] == bool(reason)

        status, response = await send(api, "PUT", "certificate?owner=alice", REQUEST | edit, headers)

        assert status == (400 if reason else 200), response
        if reason:
            assert impact["in_use"]  # so the web UI and the CLI ask
            assert reason in response["detail"]
            assert get_certificate(api).serial == serial
            await send(api, "PUT", "certificate?owner=alice", REQUEST | edit | {"allow_in_use": True}, headers)
        assert get_certificate(api).serial != serial


@pytest.mark.parametrize(
    ("downloaders", "caller", "download", "is_refused"),
    [
        (["bob"], "ann", "script", True),
        (["bob"], "ann", "person", True),
        (["ann", "bob"], "ann", "script", True),  # from one address
        (["ann"], "ann", "place", True),
        (["shared"], "shared", "script", True),
        (["ann"], "ann", "script", False),
        (["ann"], "ann", "person", False),
    ],
)
async def test_only_the_own_download_of_an_administrator_is_no_holder(downloaders, caller, download, is_refused):
    keys = tuple(ApiKey(hash=hash_secret(f"{name}-key"), purpose=name) for name in ("ann", "bob"))
    headers = {name: {"X-API-Key": f"{name}-key"} for name in ("ann", "bob")} | {"shared": ADMIN}
    common = CommonConfig(api_keys=keys, admin_key_downloads=True)
    async with open_api(fallback={"second": second_ca()}, common=common) as api:
        await send(api, "POST", "certificate?owner=alice", REQUEST)
        for name in downloaders:
            user_agent = "acme-manager/1 (interactive)" if download == "person" else "curl/8"
            body = {"name": "shop", "place": "NAS" if download == "place" else ""}
            response = await api.client.post(
                "/api/v1/certificates/key?owner=alice", json=body, headers=headers[name] | {"User-Agent": user_agent}
            )
            assert response.status_code == 200, await response.get_data()
        await api.services.activity.fetches.flush()
        ask = partial(send, api, headers=headers[caller])
        move = {"all": True, "to": "second"}
        update = {"id": "alice/shop", "names": [SHOP], "issuer": "second"}

        _, preview = await ask("POST", "impact", {"action": "update", "certificate_updates": [update]})
        _, bulk_preview = await ask("POST", "operations/move", move | {"preview": True})
        assert preview["impacts"][0]["needs_confirmation"] == bulk_preview["needs_confirmation"] == is_refused
        status, response = await ask("PUT", "certificate?owner=alice", REQUEST | {"issuer": "second"})
        assert status == (400 if is_refused else 200), response
        status, response = await ask("POST", "operations/move", {"all": True, "to": "second" if is_refused else "test"})
        assert status == (400 if is_refused else 202), response


async def test_holder_counts_before_its_first_download_is_flushed():
    async with open_api() as api:
        _, headers = await create_token(api, domains=(SHOP,))
        await send(api, "POST", "certificate?owner=alice", REQUEST)
        await send(api, "GET", "certificate/shop", headers=headers)

        status, response = await send(api, "PUT", "certificate?owner=alice", REQUEST | {"san": "shop.example.org"})

        assert status == 400
        assert "no further version" in response["detail"]


async def test_bulk_move_needs_the_confirmation_that_its_preview_page_gives():
    async with open_api(fallback={"second": second_ca()}) as api:
        await send(api, "POST", "certificate?owner=alice", REQUEST)
        report(api)

        status, response = await send(api, "POST", "operations/move", {"all": True, "to": "second"})
        assert (status, "the host web1" in response["detail"]) == (400, True)
        assert not api.services.features.bulk.operations.list_operations()

        browser = await administrator(api)
        form = (await browser.get("operation-new")).form("operation-preview")
        preview = await browser.submit(form, kind="move", issuers="test", to="second")
        assert "would affect the host web1" in preview.text
        assert (await browser.submit(preview.form("operation-start"), typed="1")).goes_to


@pytest.mark.parametrize("confirmation", ["flag", "prompt"])
@pytest.mark.parametrize(
    "command",
    [
        "certificate update alice/shop --new-issuer second --skip-checks",
        "operation move --all --new-issuer second --no-wait",
        "apply --file {file}",
    ],
)
async def test_command_needs_the_flag_unless_a_person_confirms(command, confirmation, monkeypatch, tmp_path):
    file = tmp_path / "acme.yml"
    file.write_text(f"version: 1\ncertificates: [{{owner: alice, name: shop, issuer: second, domain: {SHOP}}}]\n")
    command = command.format(file=file)
    with capture_logs():
        async with open_api(fallback={"second": second_ca()}) as api, serving(api.client.app) as server:
            site = Site(api, server.url)
            await send(api, "POST", "certificate?owner=alice", REQUEST)
            report(api)

            assert "add --allow-in-use" in await site.run(f"{command} --yes", expect=1)
            assert api.harness.state.get_renewal_issuer(get_certificate(api)) == "test"

            if confirmation == "flag":
                await site.run(f"{command} --yes --allow-in-use")
            else:
                for module in ("local_io.output", "prompts.confirmation", "commands.certificates.update"):
                    monkeypatch.setattr(f"acme_manager.admin_cli.{module}.can_prompt", lambda: True)
                monkeypatch.setattr(click, "confirm", lambda *_, **__: True)
                assert "web1" in await site.run(command)
            assert api.harness.state.get_renewal_issuer(get_certificate(api)) == "second"


async def test_switch_of_an_import_to_a_staging_ca_needs_the_confirmation():
    async with open_buyer() as buyer:
        await buyer.buy()
        buyer.install_on_host("web1")
        reconfigure(buyer.api.harness, "test", ca_dir_url=STAGING_URL)

        refusal = await buyer.send("POST", "certificate/automate", 400, name="shop", issuer="test")

        assert "would affect the host web1" in refusal["detail"]
        await buyer.send("POST", "certificate/automate", name="shop", issuer="test", allow_in_use=True)


def issue(root, csr=OWN_CSR, *, with_root=True) -> bytes:
    """Return a leaf and its chain, from a new intermediate."""
    intermediate = make_ca("Next Issuing CA", root)
    roots = [root.certificate] if with_root else []
    return sign_csr(csr, ca=intermediate) + to_pem(intermediate.certificate, *roots).encode()


@pytest.mark.parametrize(
    ("root", "case", "is_refused"),
    [
        (OTHER_ROOT, "", True),
        (OTHER_ROOT, "without root", True),
        (make_ca("Offline Root"), "", True),  # only the name is the same
        (OTHER_ROOT, "public", False),
        (OTHER_ROOT, "no holder", False),
        (OTHER_ROOT, "leaked key", False),
        (ROOT, "", False),
        (ROOT, "without root", False),
    ],
)
async def test_import_from_a_ca_that_holders_may_distrust_needs_the_confirmation(root, case, is_refused, monkeypatch):
    system_roots = [root.certificate] if case == "public" else []
    monkeypatch.setattr(
        "acme_manager.server.services.features.imports.importer.read_system_roots", lambda: system_roots
    )
    async with open_buyer() as buyer:
        await buyer.buy()
        if case != "no holder":
            buyer.install_on_host("web1")
        if case == "leaked key":
            await buyer.admin.send("POST", "operations/replace", 202, all=True, revoke=True, reason="keyCompromise")
        files = issue(root, await buyer.get_csr(), with_root=case != "without root")
        serial = get_certificate(buyer.api).serial

        preview = await buyer.upload(files, preview=True)
        assert preview["impact"]["needs_confirmation"] == preview["impact"]["in_use"] == is_refused
        assert bool(preview["warnings"]) == (is_refused or case == "without root")
        response = await buyer.upload(files, status=400 if is_refused else 200, accept_warnings=True)

        if is_refused:
            assert "would affect the host web1" in response["detail"]
            assert get_certificate(buyer.api).serial == serial
            await buyer.upload(files, allow_in_use=True)
        assert get_certificate(buyer.api).serial != serial


@pytest.mark.parametrize("confirmation", ["flag", "prompt", "page"])
async def test_import_over_an_ordered_certificate_is_confirmed_on_each_interface(confirmation, monkeypatch, tmp_path):
    files = sign_csr(OWN_CSR) + CA_BUNDLE + OWN_KEY
    (tmp_path / "shop.pem").write_bytes(files)
    command = f"certificate import {tmp_path}/shop.pem --name alice/shop"
    with capture_logs():
        async with open_api() as api, serving(api.client.app) as server:
            site = Site(api, server.url)
            await send(api, "POST", "certificate?owner=alice", REQUEST)
            report(api)

            assert "--allow-in-use" in await site.run(f"{command} --yes", expect=1)
            assert not get_certificate(api).imported

            if confirmation == "flag":
                await site.run(f"{command} --yes --allow-in-use")
            elif confirmation == "prompt":
                for module in ("local_io.output", "prompts.confirmation", "commands.certificates.imports"):
                    monkeypatch.setattr(f"acme_manager.admin_cli.{module}.can_prompt", lambda: True)
                monkeypatch.setattr(click, "confirm", lambda *_, **__: True)
                assert "web1" in await site.run(command)
            else:
                browser = await administrator(api)
                form = (await browser.get("certificate-import?owner=alice&name=shop")).form("certificate-import")
                warned = await browser.upload(form, {"shop.pem": files}, accept_warnings="on")
                assert "would affect the host web1" in warned.text
                await browser.upload(warned.form("certificate-import"), {"shop.pem": files}, allow_in_use="on")
            assert get_certificate(api).imported
