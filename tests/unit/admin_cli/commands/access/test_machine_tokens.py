"""The commands that create and extend the credentials of agents and ACME clients."""

from __future__ import annotations

import pytest

from tests.unit.admin_cli.cli import open_cli, work_in_empty_folder  # noqa: F401 a fixture
from tests.unit.server.access.harness import ACME_DOMAIN, DOMAIN
from tests.unit.server.access.principals import Principal

pytestmark = pytest.mark.exhaustive


async def test_each_kind_of_agent_gets_lasting_access_to_only_what_it_needs():
    async with open_cli() as cli:
        for name, options, scope, certificate_count in (
            ("requests", f"--domain {DOMAIN}", ["create", "read", "update", "delete"], 1),
            ("installs", f"--install {DOMAIN}", ["read"], 1),
            ("trusts", "", ["read"], 0),
            ("trusts-issuer", "--issuer test", ["read"], 0),
        ):
            await cli.run(f"token create shop/{name} --agent {options}")
            await cli.run(f"token update {name} --purpose edited")
            await cli.run(f"token rotate {name} --yes")
            token = await cli.json(f"token show {name}")
            assert (token["machine"], token["expires"], token["scope"]) == ("agent", "Never", scope)
            assert token["usage"]["certificate_count"] == certificate_count


async def test_chosen_dates_and_team_limits_stay_in_force():
    async with open_cli() as cli:
        assert (await cli.json("token create shop/script --scope read"))["duration"] == "90d"
        assert (await cli.json("token create shop/trial --agent --duration 10d"))["duration"] == "10d"
        assert (await cli.json(f"acme-client add shop/lasting --domain {DOMAIN}"))["hmac_key"]
        assert (await cli.json("token show lasting"))["expires"] == "Never"

        await cli.run("team update shop --allow-lasting-tokens")
        assert (await cli.json("team update shop --max-token-days 30"))["allow_lasting_tokens"]
        await cli.run(f"acme-client add shop/limited --domain {DOMAIN}")
        assert (await cli.json("token show limited"))["duration"] == "30d"
        assert (await cli.json("token create shop/agent --agent"))["duration"] == "30d"


async def test_existing_token_becomes_an_agent_token_with_the_same_secret():
    async with open_cli() as cli:
        created = await cli.json("token create shop/old --scope read --renewable-for 1y")
        assert (await cli.json("token update old --agent"))["expires"] == created["renewable_until"]
        await cli.run("token extend old --duration never")
        token = cli.scene.services.access.tokens.authenticate(created["token"])
        assert (token.machine, token.expires) == ("agent", "Never")


async def test_rotation_lists_and_ends_the_acme_accounts():
    async with open_cli() as cli:
        client = await cli.scene.acme_client(Principal.ACME_ACCOUNT)
        token_id = cli.scene.tokens[Principal.ACME_ACCOUNT].id
        for option, outcome, can_order in (("--keep-acme-accounts", "keeps working", True), ("", "ends", False)):
            output = await cli.text(f"token rotate {token_id} {option} --yes")
            assert f"The ACME account {client.account.rpartition('/')[2]} (registered by" in output
            assert f") {outcome}" in output
            response, _ = await client.order(ACME_DOMAIN)
            assert (response.status_code == 201) is can_order
