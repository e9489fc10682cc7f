"""A team applies its own file with its own token, and anyone validates a file without credentials."""

from __future__ import annotations

import json

import pytest

from tests.support.admin_cli import run_cli
from tests.unit.admin_cli.cli import SHOP, open_cli, work_in_empty_folder  # noqa: F401
from tests.unit.server.access.harness import DOMAIN, HOST
from tests.unit.server.access.principals import Principal

pytestmark = pytest.mark.exhaustive

NEW = {"owner": "shop", "name": "new", "issuer": "test", "domain": "new.shop.example"}
EXISTING = {"owner": "shop", "issuer": "test", "domain": DOMAIN}
ENDPOINT = {"owner": "shop", "address": "new.shop.example", "agent": HOST}


def format_file(**sections):
    return json.dumps({"version": 1, **sections})


async def test_team_plans_applies_and_prunes_only_its_own_resources():
    async with open_cli() as cli:
        await cli.run("certificate request kept.blog.example --issuer test", Principal.OTHER_TOKEN)
        before = await cli.json("export")
        exported = await cli.json("export", SHOP)
        assert exported.keys() == {"version", "certificates"}
        file = format_file(certificates=[NEW], endpoints=[ENDPOINT])
        await cli.run("diff -f - --out plan.json", Principal.READ_TOKEN, stdin=file, expect=1)
        assert "lacks: create" in await cli.text("apply --plan plan.json --yes", Principal.READ_TOKEN, expect=1)
        assert "PRIVATE KEY" not in await cli.text("apply --plan plan.json --yes --json", SHOP)
        await cli.run("diff -f - --owner shop", SHOP, stdin=file)
        await cli.run("apply -f - --yes", SHOP, stdin=format_file(certificates=[{**NEW, "san": ["b.shop.example"]}]))
        assert "b.shop.example" in await cli.text("certificate show new")
        await cli.run("apply -f - --yes --prune", SHOP, stdin=format_file(**exported, endpoints=[]))
        assert await cli.json("export") == before

        await cli.run("export -o all.yml")
        assert "sections that this export lacks" in await cli.text("export -o all.yml", SHOP)


async def test_administrator_applies_a_teams_plan_only_to_that_team():
    async with open_cli() as cli:
        await cli.run("certificate request kept.blog.example --issuer test", Principal.OTHER_TOKEN)
        file = format_file(certificates=[*(await cli.json("export", SHOP))["certificates"], NEW])
        await cli.run("diff -f - --prune --out plan.json", Principal.READ_TOKEN, stdin=file, expect=1)
        assert "Plan: 1 to create." in await cli.text("apply --plan plan.json --yes")


async def test_token_gets_no_rights_from_a_file():
    async with open_cli() as cli:
        before = cli.scene.snapshot()
        moved = {**NEW, "moved_from": f"shop/test/{DOMAIN}"}
        for caller, sections, exit_code, message in (
            (SHOP, {"teams": [{"owner": "shop"}], "certificates": [NEW]}, 3, "but the files have: teams"),
            (SHOP, {"certificates": [moved]}, 2, "only an administrator can rename"),
            (Principal.OTHER_TOKEN, {"certificates": [NEW]}, 2, "belongs to 'blog'"),
            (Principal.OTHER_TOKEN, {"endpoints": [ENDPOINT]}, 2, "belongs to 'blog'"),
            (Principal.RESTRICTED_TOKEN, {"certificates": [NEW]}, 2, "you may not request"),
            (Principal.RESTRICTED_TOKEN, {"endpoints": [ENDPOINT]}, 2, "restricted to other names"),
            (Principal.HOST_TOKEN, {"certificates": [NEW]}, 1, "token of a host"),
        ):
            file = format_file(**sections)
            assert message in await cli.text("apply -f - --yes", caller, stdin=file, expect=exit_code)
        assert cli.scene.snapshot() == before


async def test_check_does_not_reveal_whether_a_hidden_certificate_exists():
    async with open_cli() as cli:

        async def check(caller, declaration, domain):
            response = await cli.scene.acme_test_server.http.app.test_client().post(
                "/api/v1/declarations/check",
                json={"certificates": [{key: value.replace(DOMAIN, domain) for key, value in declaration.items()}]},
                headers={"Authorization": f"Bearer {cli.scene.bearers[caller]}"},
            )
            assert response.status_code == 200
            return (await response.get_data(as_text=True)).replace(domain, DOMAIN)

        for caller, declaration in (
            (Principal.OTHER_TOKEN, EXISTING),
            (Principal.OTHER_TOKEN, {**NEW, "owner": "blog", "moved_from": f"shop/test/{DOMAIN}"}),
            (Principal.RESTRICTED_TOKEN, EXISTING),
        ):
            assert await check(caller, declaration, DOMAIN) == await check(caller, declaration, f"x{DOMAIN}")


@pytest.mark.parametrize(
    ("sections", "paths"),
    [
        ({"certificates": [NEW, EXISTING], "endpoints": [ENDPOINT, {**ENDPOINT, "agent": ""}]}, []),
        ({"certificates": [NEW, NEW]}, ["certificates[1]"]),
        ({"certificates": [{**NEW, "days": "many"}]}, ["certificates[0].days"]),
        (
            {"tokens": [{"owner": "shop", "name": "ci", "scope": ["write"], "duration": "90 days"}]},
            ["tokens[0].scope", "tokens[0].duration"],
        ),
    ],
)
async def test_validate_needs_no_server(sections, paths):
    result = await run_cli("validate", "-f", "-", "--json", stdin=format_file(**sections))
    assert [mistake["path"] for mistake in result.json()["mistakes"]] == paths
    assert result.exit_code == (2 if paths else 0)
