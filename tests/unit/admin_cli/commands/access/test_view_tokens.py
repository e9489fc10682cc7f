"""Tokens with the scope `view`, from creation to revocation. The access matrix covers the routes."""

from __future__ import annotations

import click
import pytest
import trio

from acme_manager.domain.access.token import Scope
from tests.unit.admin_cli.cli import build_api, open_cli, work_in_empty_folder  # noqa: F401 a fixture
from tests.unit.admin_cli.declarative.site import open_site
from tests.unit.server.access.caller import Caller
from tests.unit.server.access.harness import DOMAIN, HOST
from tests.unit.server.access.principals import Principal
from tests.unit.server.web.access.helpers import copyable_texts
from tests.unit.server.web.browser import administrator

pytestmark = pytest.mark.exhaustive

VIEW = Principal.VIEW_TOKEN


async def test_view_token_monitors_and_never_gets_a_key():
    async with open_cli() as cli:
        assert "--scope view" in await cli.text("token create --help")
        assert "--scope view" in await cli.text("token create shop/reader --scope read")
        for command in ("token create shop/dash --scope view", "token rotate dash --yes"):
            cli.scene.bearers[VIEW] = (await cli.run(command)).stdout.strip()
            assert DOMAIN in await cli.text("certificate list", VIEW)
            await Caller(cli.scene, VIEW).get(f"/certificate/test/{DOMAIN}", status=403)
        assert HOST in await cli.text(f"certificate show {DOMAIN}", VIEW)
        assert HOST in await cli.text("host list", VIEW)
        await cli.run("status", VIEW)
        await Caller(cli.scene, VIEW).get(f"/events?stream=1&host={HOST}", status=403)
        assert DOMAIN in await cli.text("token review reader")
        assert DOMAIN not in await cli.text("token review dash")
        for name, scope in (("dash", ["read"]), ("dash", ["view", "read"]), ("reader", ["view"])):
            edit = {"id": (await cli.json(f"token show {name}"))["id"], "scope": scope}
            for keep_secret in (True, False):
                await Caller(cli.scene).send("PUT", "/token", edit | {"keep_secret": keep_secret}, status=400)
        await cli.run("token update dash --domain other.example")
        assert DOMAIN not in await cli.text("certificate list", VIEW)


async def test_form_creates_an_expiring_view_token():
    async with open_cli() as cli:
        admin = await administrator(build_api(cli))
        form = (await admin.get("token-create")).form("token-create")
        assert list((await admin.submit(form, username="shop", scope=["view", "read"])).wrong()) == ["scope"]
        page = await admin.submit(form, username="shop", scope="view")
        token = cli.scene.services.access.tokens.authenticate(copyable_texts(page)[0])
        assert (token.scope, token.duration) == ((Scope.VIEW,), "90d")


async def test_revocation_succeeds_if_the_first_use_is_recorded_during_the_question(monkeypatch):
    questions = []
    async with open_cli() as cli:

        def agree_after_first_use(question, **_options):
            questions.append(question)
            trio.from_thread.run(Caller(cli.scene, VIEW).get, "/certificates")
            trio.from_thread.run(cli.scene.services.activity.fetches.flush)
            return True

        monkeypatch.setattr("acme_manager.admin_cli.local_io.output.can_prompt", lambda: True)
        monkeypatch.setattr(click, "confirm", agree_after_first_use)
        await cli.run(f"token revoke {cli.scene.tokens[VIEW].id}")
        assert len(questions) == 1
        await Caller(cli.scene, VIEW).get("/certificates", status=401)


async def test_apply_creates_a_view_token_and_cannot_widen_it():
    async with open_site() as site:
        await site.apply("version: 1\ntokens: [{owner: shop, name: dash, scope: [view], duration: 30d}]")
        exported = (await site.run("export")).stdout
        assert await site.apply(exported) == {}
        refused = await site.run("apply", exported.replace("view", "read"), "--yes")
        assert "can't gain or lose the scope 'view'" in refused.stderr
