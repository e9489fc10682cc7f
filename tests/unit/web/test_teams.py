"""A team at the pages: its members let others in for it, and nobody else's."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import attrs
import pytest

from acme_manager.config.model import NotificationReceiver
from acme_manager.domain.team import Team
from tests.unit.api.test_audit import audited, entries
from tests.unit.api.world import open_api
from tests.unit.services.cataloguing import certificate
from tests.unit.services.world import token_wish
from tests.unit.web.browser import Form, administrator
from tests.unit.web.test_login_oidc import OIDC, Desk, open_desk

GROUP = "web-team"  # of whoever logs in at that provider
BARE = attrs.evolve(OIDC, owners=())
TEAM = Team(groups=(GROUP,))


@asynccontextmanager
async def member(team: Team = TEAM) -> AsyncIterator[Desk]:
    """Somebody of the team `shop`, for which nothing is configured."""
    async with open_desk(BARE) as desk:
        await desk.api.services.teams.save_team("shop", team)
        assert (await desk.come_back(await desk.begin())).goes_to == "./"
        yield desk


async def test_members_of_a_new_team_do_everything_for_it_without_an_administrator() -> None:
    async with member() as desk, audited(desk.api):
        desk.api.world.state.publish_certificate(certificate("hers.example", "shop"))
        desk.api.world.state.publish_certificate(certificate("other.example", "blog"))
        page = await desk.browser.get("certificates")
        assert ("hers.example" in page.text, "other.example" in page.text) == (True, False)
        form = (await desk.browser.get("token-create")).form("token-create")
        assert "username" not in form.values
        assert "must expire" in (await desk.browser.submit(form, duration="")).wrong()["duration"]
        made = await desk.browser.submit(form, purpose="Kim, contractor", scope=("read",), username="blog")
        assert made.status == 200
        (token,) = desk.api.services.tokens.list_tokens()
        assert (token.username, token.purpose) == ("shop", "Kim, contractor, made by alice")
        listed = await desk.browser.get("tokens")
        assert "Kim, contractor" in listed.text
        revoke = (await desk.browser.get(f"token-revoke?id={token.id}")).form("token-revoke")
        assert (await desk.browser.submit(revoke, confirm="shop", typed="shop")).goes_to == "tokens?said=token-revoked"
        noted = {(one["action"], one["actor"]) for one in await entries(desk.api)}
        assert {("token.create", "oidc alice"), ("token.revoke", "oidc alice")} <= noted


async def test_members_reach_no_token_of_others() -> None:
    async with member() as desk:
        other, _ = await desk.api.services.tokens.create_token(token_wish(username="blog"))
        assert other.id not in (await desk.browser.get("tokens")).body
        form = (await desk.browser.get("token-create")).form("token-create")
        for page in ("token-replace", "token-revoke"):
            assert (await desk.browser.get(f"{page}?id={other.id}")).status == 404
            assert (await desk.browser.post(page, form.with_({"id": other.id, "typed": "blog"}))).status == 404
        assert (await desk.browser.post("acme-key", form.with_({"id": other.id}))).status in {403, 404}
        assert desk.api.services.tokens.get_token(other.id) == other


async def test_whoever_is_in_no_group_of_a_team_any_more_is_out_at_once() -> None:
    async with member() as desk:
        assert (await desk.browser.get("tokens")).status == 200
        await desk.api.services.teams.save_team("shop", Team(groups=("others",)))
        assert (await desk.browser.get("tokens")).goes_to.startswith("login")
        refused = await desk.come_back(await desk.begin())
        assert "not in any of the groups" in refused.text


async def test_somebody_in_two_teams_changes_between_them() -> None:
    async with member() as desk:
        await desk.api.services.teams.save_team("blog", Team(groups=(GROUP,)))
        desk.api.world.state.publish_certificate(certificate("theirs.example", "blog"))
        address = "certificate?owner=blog&issuer=le&domain=theirs.example"
        refused = (await desk.browser.get(address)).root.one("main")
        (change,) = refused.all("form", action="login-owner")
        assert (await desk.browser.submit(Form.read(change))).goes_to == address
        assert (await desk.browser.get(address)).status == 200
        form = (await desk.browser.get("token-create")).form("token-create")
        await desk.browser.submit(form, scope=("read",))
        assert [one.username for one in desk.api.services.tokens.list_tokens()] == ["blog"]


@pytest.mark.parametrize("asks_with", ["session", "token"])
async def test_whoever_asks_can_t_answer_for_their_other_team_with_a_token_of_it(asks_with: str) -> None:
    async with member() as desk:
        client, teams = desk.api.client, desk.api.services.teams
        await teams.save_team("security", Team(groups=(GROUP,), guards=("*.pay.example",)))
        callers = dict[str, dict[str, str]]()
        for owner, purpose in (("shop", "robot"), ("security", "made by alice, made by bob")):
            if owner == "security":
                await desk.browser.submit((await desk.browser.get()).form("login-owner"), owner=owner)
            form = (await desk.browser.get("token-create")).form("token-create")
            made = await desk.browser.submit(form, scope=("create", "update"), purpose=purpose)
            callers[owner] = {"Authorization": f"Bearer {made.root.all('code')[0].text}"}
        wanted = {"owner": "shop", "issuer": "test", "domain": "a.pay.example"}
        if asks_with == "token":
            told = await (await client.post("/api/v1/certificate", json=wanted, headers=callers["shop"])).get_data(True)
        else:
            await desk.browser.submit((await desk.browser.get()).form("login-owner"), owner="shop")
            form = (await desk.browser.get("certificate-request")).form("certificate-request")
            told = (await desk.browser.follow(await desk.browser.submit(form, **wanted))).text
        assert "pending approval" in told.lower()
        answer = {"owner": "shop", "name": "a.pay.example", "agree": True}
        refused = await client.post("/api/v1/question", json=answer, headers=callers["security"])
        assert (refused.status_code, "your own request" in await refused.get_data(True)) == (409, True)


async def test_members_say_where_messages_about_their_own_things_go() -> None:
    async with member() as desk:
        everybody = NotificationReceiver(name="teams", to="mailtos://mail.example?to={contact}", teams=True)
        settings = desk.api.world.base.context.settings
        common = attrs.evolve(settings.common, notifications=(everybody,))
        settings.apply_config(attrs.evolve(settings.config, common=common))
        assert not desk.api.services.notifier.receivers
        form = (await desk.browser.get("teams")).form("team-contact")
        assert (
            await desk.browser.submit(form, contact="shop&to=eve@example.com")
        ).goes_to == "teams?said=contact-changed"
        (one,) = desk.api.services.notifier.receivers
        assert (one.name, one.owners) == ("teams shop", ("shop",))
        address, _ = await desk.api.services.notifier._resolve_url_and_signing_secret(one)
        assert address == "mailtos://mail.example?to=shop%26to%3Deve%40example.com"


async def test_an_administrator_makes_changes_and_ends_a_team() -> None:
    async with open_desk(BARE) as desk:
        admin = await administrator(desk.api)
        form = (await admin.get("team")).form("team")
        wrong = await admin.submit(form, owner="shop", most_certificates="many", names="a_b c..d")
        assert {"names", "most_certificates"} <= wrong.wrong().keys()
        assert wrong.form("team").values["most_certificates"] == "many"
        saved = await admin.submit(form, owner="shop", groups="Web Team\nothers", names="*.shop.example, shop.example")
        assert saved.goes_to == "teams?said=team-changed"
        assert desk.api.services.teams.list_teams() == {
            "shop": Team(groups=("Web Team", "others"), names=("*.shop.example", "shop.example"))
        }
        again = (await admin.get("team?owner=shop")).form("team")
        assert again.values["groups"] == "Web Team\nothers"
        assert "can't be renamed" in (await admin.submit(again, owner="store")).wrong()["owner"]
        assert "A team with this name exists" in (await admin.submit(form, owner="shop")).wrong()["owner"]
        assert list(desk.api.services.teams.list_teams()) == ["shop"]

        await desk.api.services.tokens.create_token(token_wish(username="shop"))
        page = await admin.get("team-remove?owner=shop")
        assert "Members of Web Team, others lose access" in page.text
        assert "typed" in (await admin.submit(page.form("team-remove"), typed="shp")).wrong()
        assert desk.api.services.tokens.list_tokens()
        await admin.submit(page.form("team-remove"), typed="shop")
        assert (desk.api.services.teams.list_teams(), desk.api.services.tokens.list_tokens()) == ({}, [])
        assert (await admin.submit(again)).status == 404  # a form that was still open doesn't bring the team back


async def test_saving_the_form_keeps_issuer_patterns() -> None:
    async with open_api() as api:
        await api.services.teams.save_team("shop", Team(issuers=("te*", "bare")))
        admin = await administrator(api)
        await admin.submit((await admin.get("team?owner=shop")).form("team"), contact="shop@example.com")
        assert api.services.teams.get_team("shop") == Team(issuers=("bare", "te*"), contact="shop@example.com")


async def test_a_form_undoes_nothing_that_others_have_set_meanwhile() -> None:
    async with open_desk(BARE) as desk:
        admin, teams = await administrator(desk.api), desk.api.services.teams
        await teams.save_team("shop", Team())
        form = (await admin.get("team?owner=shop")).form("team")
        await teams.save_team("shop", Team(groups=(GROUP,), contact="shop@example.com", agreed=("pay.example",)))
        page = await admin.submit(form, owner="shop", orders_a_week="50")
        assert "Contact: was empty, is now shop@example.com" in page.text
        assert (await admin.submit(page.form("team"))).goes_to == "teams?said=team-changed"
        team = Team(groups=(GROUP,), contact="shop@example.com", agreed=("pay.example",), orders_a_week=50)
        assert teams.list_teams() == {"shop": team}
