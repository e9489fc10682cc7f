"""Commands and pages say who can get private keys, and their advice works as written."""

from __future__ import annotations

import re

import pytest

from acme_manager.common.config.model import ApiKey
from acme_manager.domain.access.token import hash_secret
from tests.support.admin_cli import run_cli
from tests.unit.admin_cli.cli import Cli, build_api, open_cli, work_in_empty_folder  # noqa: F401 a fixture
from tests.unit.server.access.harness import DOMAIN, HOST, given_offline_host
from tests.unit.server.web.access.helpers import configure_common, copyable_texts
from tests.unit.server.web.browser import Browser, administrator
from tests.unit.server.web.hosts.enrollment import enroll_machine

pytestmark = pytest.mark.exhaustive


def find_advised_command(output: str) -> str:
    return re.search(r": acme-manager (.+)", output)[1]


async def test_viewer_has_access_without_keys():
    async with open_cli() as cli:
        api = build_api(cli)
        configure_common(api.services, admin_key_downloads=True)
        admin = await administrator(api)
        command = "user add NAME --role viewer"
        link_page = await admin.submit((await admin.get("users")).form("users"), name="wall")
        for link in ((await cli.run(command)).stdout.strip(), copyable_texts(link_page)[0]):
            window = Browser(api)
            welcome = await window.get(link.partition("/ui/")[2])
            [key] = copyable_texts(await window.submit(welcome.form("invitation")))
            listing = await api.client.get("/api/v1/certificates", headers={"X-API-Key": key})
            assert DOMAIN in await listing.get_data(as_text=True)
            environ = {"ACME_MANAGER_URL": cli.url, "ACME_MANAGER_API_KEY": key}
            assert HOST in (await run_cli("host", "list", environ=environ)).stdout
            download = await run_cli("certificate", "download", DOMAIN, "--part", "key", "-o", "-", environ=environ)
            assert download.exit_code
            assert not download.stdout
        assert "PRIVATE KEY" in await cli.text(f"certificate download {DOMAIN} --part key -o -")


async def test_host_removal_names_the_token_that_stays():
    async with open_cli() as cli:
        [token_id] = (await cli.json(f"host show {HOST}"))["token_ids"]
        assert f"{token_id} will not be revoked" in await cli.text(f"host remove {HOST} --keep-tokens --dry-run")
        output = await cli.text(f"host remove {HOST} --keep-tokens --yes")
        assert token_id in await cli.text("token list")
        await cli.run(f"{find_advised_command(output)} --yes")
        assert token_id not in await cli.text("token list")


async def test_host_removal_revokes_the_token_and_names_the_certificate_that_stays():
    async with open_cli() as cli:
        [token_id] = (await cli.json(f"host show {HOST}"))["token_ids"]
        preview = await cli.text(f"host remove {HOST} --dry-run")
        assert f"{token_id} will be revoked" in preview
        assert f"{DOMAIN} stays, although no other host has it" in preview
        output = await cli.text(f"host remove {HOST} --yes")
        assert "does not stop its renewals" in output
        assert token_id not in await cli.text("token list")
        await cli.run(f"{find_advised_command(output)} --yes")
        await cli.run(f"certificate show {DOMAIN}", expect=1)


@pytest.mark.parametrize(("option", "is_kept"), [("", False), ("--keep-tokens", True)])
async def test_pruning_revokes_the_tokens(option, is_kept):
    async with open_cli() as cli:
        [token_id] = (await cli.json(f"host show {HOST}"))["token_ids"]
        await given_offline_host(cli.scene)
        assert "Removed 1 host" in await cli.text(f"host prune {option} --yes")
        assert (token_id in await cli.text("token list")) is is_kept


async def test_host_removal_revokes_a_shared_token_only_by_choice(monkeypatch):
    monkeypatch.setattr("acme_manager.admin_cli.local_io.output.can_prompt", lambda: True)
    monkeypatch.setattr("click.confirm", lambda *_, **__: True)
    async with open_cli() as cli:
        api = build_api(cli)
        headers = await enroll_machine(api, DOMAIN, "production")
        for clone in ("staging", "trial"):
            report = {"host": clone, "version": "1", "certificates": []}
            await api.client.post("/api/v1/certificate/report", json=report, headers=headers)
        assert "production, trial" in await cli.text("host remove staging --revoke-tokens --yes", expect=2)
        assert "token revoke" not in await cli.text("host remove staging")
        assert not (await cli.json("host show production"))["refused"]
        assert "production will get no more renewals" in await cli.text("host remove trial --revoke-shared-tokens")
        assert (await cli.json("host show production"))["refused"]


async def test_review_of_an_sso_name_points_to_the_api_key():
    async with open_cli() as cli:
        api = build_api(cli)
        admin = await administrator(api)
        other_keys = api.services.settings.common.api_keys
        assert "no record of the SSO user" in await cli.text("user offboard zoe --dry-run")
        configure_common(api.services, api_keys=(*other_keys, ApiKey(hash=hash_secret("zoe-key"), purpose="Zoe")))
        assert "An admin API key has the same name" in (await admin.get("user-offboard?user=zoe")).text
        body = {"username": "shop", "scope": ["read"]}
        created = await api.client.post("/api/v1/token", json=body, headers={"X-API-Key": "zoe-key"})
        configure_common(api.services, api_keys=other_keys)
        command = find_advised_command(await cli.text("user offboard zoe --dry-run"))
        assert (await created.get_json())["id"] in await cli.text(command)
        assert "not of a known SSO user" in await cli.text("user offboard zoe --yes", expect=1)


async def test_pages_name_tokens_and_revoked_versions():
    async with open_cli() as cli:
        admin = await administrator(build_api(cli))
        query = f"owner=shop&issuer=test&domain={DOMAIN}"
        await cli.run("token create shop/dash --scope read")
        assert "Revoke dash" in (await admin.get(f"certificate-replace-key?{query}")).text
        serial = (await cli.json(f"certificate show {DOMAIN}"))["serial"]
        await cli.run(f"certificate renew {DOMAIN}")
        page = await admin.get(f"certificate-revoke-earlier?{query}")
        await admin.submit(page.form("certificate-revoke-earlier"), typed=DOMAIN)
        assert re.search(f"{serial} .* revoked", await cli.text(f"certificate show {DOMAIN}"))
        assert f"Revoked {serial}" in (await admin.get(f"certificate?{query}&tab=history")).id("versions").text
