"""An agent token gets all names only from the pattern `*`, or if the token already had all names."""

from __future__ import annotations

import json
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
import yaml
from structlog.testing import capture_logs

from acme_manager.domain.access.origin import CredentialOrigin, Person
from tests.support.admin_cli import run_cli
from tests.unit.admin_cli.cli import work_in_empty_folder  # noqa: F401 a fixture
from tests.unit.server.api.harness import ADMIN, open_api
from tests.unit.server.api.socket_server import serving
from tests.unit.server.services.harness import certificate_params, token_params
from tests.unit.server.services.stored_data import build_storage_with
from tests.unit.server.web.browser import administrator

pytestmark = pytest.mark.exhaustive

RECORDED = json.loads((Path(__file__).parents[3] / "data" / "agent-tokens-34.json").read_text())
AGENT = {"username": "shop", "machine": "agent", "scope": ["read"]}
WIKI = ["wiki.example.com"]


@asynccontextmanager
async def open_shop(**options):
    """Open a node on which `shop` has the certificate `erp`."""
    async with open_api(**options) as api:
        creator, _ = await api.harness.tokens.create_token(token_params(username="shop", scope=("create",)))
        await api.harness.certificates.request(creator, certificate_params(name="erp"))
        yield api


@asynccontextmanager
async def open_commands(api):
    """Yield a function that runs a command of the CLI as an administrator."""
    async with serving(api.app) as server:

        async def run(line, *, fails=False):
            environ = {"ACME_MANAGER_URL": server.url, "ACME_MANAGER_API_KEY": ADMIN["X-API-Key"]}
            with capture_logs():  # the server's log must not mix with the command's output
                result = await run_cli(*line.split(), environ=environ)
            assert bool(result.exit_code) == fails, result
            return result

        yield run


async def send(api, method, body, status=200, path="/token"):
    response = await api.client.open(f"/api/v1{path}", method=method, json=body, headers=ADMIN)
    assert response.status_code == status, await response.get_data()
    return await response.get_json()


async def update(api, token_id, status=200, **changes):
    return await send(api, "PUT", {"id": token_id, "keep_secret": True, **changes}, status)


async def can_download(api, bearer):
    response = await api.client.get("/api/v1/certificate/erp", headers={"Authorization": f"Bearer {bearer}"})
    assert response.status_code in {200, 403, 404}
    return response.status_code == 200


def write_tokens(tokens):
    Path("tokens.yml").write_text(yaml.safe_dump({"version": 1, "tokens": tokens}))


async def test_new_token_needs_a_pattern_for_all_names():
    async with open_shop() as api:
        for fields, has_access in (
            ({"scope": ["read", "report"]}, False),
            ({"scope": ["read", "update", "delete"], "issuers": ["test"]}, False),
            ({"scope": ["create", "read"], "domains": ["*"]}, True),
            ({"scope": ["create", "read"], "installs": ["erp"]}, True),
            ({"scope": ["create", "read"], "machine": ""}, True),
        ):
            token = await send(api, "POST", AGENT | fields, 201)
            assert await can_download(api, token["token"]) == has_access, fields
        assert "for all names" in str(await send(api, "POST", AGENT | {"scope": ["create", "read"]}, 400))


async def test_only_an_ordinary_token_gains_access_by_losing_its_last_name():
    async with open_shop() as api:
        for before, after in (("agent", "agent"), ("agent", ""), ("", "agent"), ("", "")):
            token = await send(api, "POST", AGENT | {"machine": before, "domains": WIKI}, 201)
            await update(api, token["id"], domains=[], machine=after)
            assert await can_download(api, token["token"]) == (not before and not after)

        token = await send(api, "POST", AGENT | {"scope": ["create", "read"], "domains": WIKI}, 201)
        await update(api, token["id"], 400, domains=[])
        await update(api, token["id"], domains=[], scope=["read"])
        await update(api, token["id"], 400, scope=["create", "read"])
        assert not await can_download(api, token["token"])


async def test_token_of_an_install_command_gets_nothing_without_its_names():
    async with open_shop() as api:
        certificate = api.harness.state.certificates.get("shop/erp")
        params = token_params(username="shop", machine="agent", domains=(certificate.domain,), issuers=("test",))
        token, bearer = await api.harness.tokens.create_token(params, (certificate.ref,), host="web-1")
        assert await can_download(api, bearer)
        await update(api, token.id, domains=[])
        assert not await can_download(api, bearer)


async def test_edit_form_removes_the_last_name():
    async with open_shop() as api:
        token = await send(api, "POST", AGENT | {"domains": WIKI}, 201)
        admin = await administrator(api)
        page = await admin.get(f"token-replace?id={token['id']}")
        assert "Leave empty for no names" in page.text
        form = page.form("token-replace")
        assert "covers 0 of 1" in (await admin.post("token-check", form.with_({"domains": ""}))).text
        await admin.submit(form, domains="")
        assert not api.harness.tokens.get_token(token["id"]).domains
        assert not await can_download(api, token["token"])


async def test_tokens_of_0_4_0_keep_their_rights_through_edits_hand_over_and_rotation():
    async with open_shop(storage=await build_storage_with(RECORDED["storage"])) as api:
        tokens = api.harness.tokens
        for name, bearer in RECORDED["bearers"].items():
            stored = tokens.authenticate(bearer)
            assert await can_download(api, bearer) == (name != "trust")
            await update(api, stored.id, purpose="edited", domains=[], installs=[])
            await tokens.rotate_secret(stored.id, origin=CredentialOrigin.for_administrator("oidc anna"))
            await tokens.hand_over_keeping_secret(stored.id, Person("anna"), stored.origin)
            assert tokens.get_token(stored.id).creator == stored.creator
            replaced = await send(api, "PUT", {"id": stored.id, "duration": "1y"})
            assert await can_download(api, replaced["token"]) == (name != "trust")
            assert tokens.get_token(stored.id).write_access == stored.write_access


async def test_tokens_of_0_4_0_are_exported_with_a_pattern_and_match_old_and_new_files():
    async with open_shop(storage=await build_storage_with(RECORDED["storage"])) as api, open_commands(api) as run:
        exported = yaml.safe_load((await run("export")).stdout)["tokens"]
        domains = {token["name"]: token.get("domains") for token in exported}
        assert domains == {"full": ["*"], "report": ["*"], "cleared": ["*"], "issuer": ["*"], "trust": None}
        without_patterns = [token | {"domains": []} for token in exported]
        before = api.harness.tokens.list_tokens()
        for declared in (exported, without_patterns):
            write_tokens(declared)
            await run("apply -f tokens.yml --yes")
            assert api.harness.tokens.list_tokens() == before

        write_tokens([token | {"purpose": "edited"} for token in without_patterns])
        await run("apply -f tokens.yml --yes")
        for name, bearer in RECORDED["bearers"].items():
            assert api.harness.tokens.authenticate(bearer).purpose == "edited"
            assert await can_download(api, bearer) == (name != "trust")

        assert "for all names" in (await run("token update report --clear domains")).stderr
        await run("token update report --domain * --yes")
        assert "only maintain trust files" in (await run("token update report --clear domains --yes")).stderr
        assert not await can_download(api, RECORDED["bearers"]["report"])


async def test_declared_token_applies_again_and_a_refusal_precedes_all_changes():
    proxy = {"owner": "shop", "name": "proxy", "scope": ["read", "report"], "machine": "agent"}
    async with open_shop() as api, open_commands(api) as run:
        write_tokens([proxy])
        await run("apply -f tokens.yml --yes --token-dir secrets")
        before = api.harness.tokens.list_tokens()
        await run("apply -f tokens.yml --yes --token-dir secrets")
        assert [token.only_installs for token in before if token.token_name] == [True]
        for change in ({"name": "worker", "scope": ["create", "read"]}, {"machine": ""}):
            write_tokens([proxy | {"name": "first"}, proxy | change])
            for command in ("diff -f tokens.yml", "apply -f tokens.yml --yes --token-dir secrets"):
                assert "'*' for all names" in (await run(command, fails=True)).stderr
        assert api.harness.tokens.list_tokens() == before
