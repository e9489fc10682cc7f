"""Teams in the web UI: members manage access to their own team only."""

from __future__ import annotations

import attrs
import pytest

from acme_manager.common.config.model import DnsCredentials, NotificationReceiver
from acme_manager.domain.access.team import Team
from tests.unit.server.api.audit.helpers import audited, entries
from tests.unit.server.api.harness import open_api
from tests.unit.server.services.harness import ALICE, certificate_params, token_params
from tests.unit.server.services.monitoring.catalogue.harness import certificate
from tests.unit.server.web.access.sso import BARE, GROUP, OIDC, member, open_sso_site
from tests.unit.server.web.browser import Form, administrator


@pytest.mark.exhaustive
async def test_team_members_are_self_sufficient_without_an_admin() -> None:
    async with member() as site, audited(site.api):
        site.api.harness.state.publish_certificate(certificate("hers.example", "shop"))
        site.api.harness.state.publish_certificate(certificate("other.example", "blog"))
        page = await site.browser.get("certificates")
        assert ("hers.example" in page.text, "other.example" in page.text) == (True, False)
        form = (await site.browser.get("token-create")).form("token-create")
        assert "username" not in form.values
        assert "must expire" in (await site.browser.submit(form, duration="")).wrong()["duration"]
        created = await site.browser.submit(form, purpose="Kim, contractor", scope=("read",), username="blog")
        assert created.status == 200
        (token,) = site.api.services.access.tokens.list_tokens()
        assert (token.username, token.purpose) == ("shop", "Kim, contractor, made by alice")
        listed = await site.browser.get("tokens")
        assert "Kim, contractor" in listed.text
        revoke = (await site.browser.get(f"token-revoke?id={token.id}")).form("token-revoke")
        assert (await site.browser.submit(revoke, confirm="shop", typed="shop")).goes_to == "tokens?said=token-revoked"
        noted = {(entry["action"], entry["actor"]) for entry in await entries(site.api)}
        assert {("token.create", "oidc alice"), ("token.revoke", "oidc alice")} <= noted


@pytest.mark.exhaustive
async def test_form_offers_known_groups_and_domains_and_adds_the_checked_ones() -> None:
    async with open_sso_site(OIDC) as site:
        api, settings = site.api, site.api.services.settings
        credentials = DnsCredentials(name="dns", provider="route53", owners=("blog",), zones=("zone.example",))
        settings.apply_config(attrs.evolve(settings.config, dns_credentials={"dns": credentials}))
        await api.services.access.teams.save_team("pay", Team(groups=("Pay Team",), protected_names=("*.pay.example",)))
        await api.services.access.teams.save_team("shop", Team(groups=("shop-staff",), names=("shop.example",)))
        for domain in ("www.shop.example", "192.0.2.1"):
            api.harness.state.publish_certificate(certificate(domain, "shop"))
        admin = await administrator(api)
        page = await admin.get("team?owner=shop")

        def list_choices(field: str) -> list[str]:
            return [box["value"] for box in page.id(f"known-{field}").all("input")]

        assert set(list_choices("groups")) == {"Pay Team", *OIDC.admin_groups, *(entry.group for entry in OIDC.owners)}
        assert list_choices("names") == ["*.shop.example", "zone.example", "*.zone.example", "*.pay.example"]
        assert not any(" " in box["id"] for box in page.id("known-groups").all("input"))

        checked = {"add_groups": ("Pay Team",), "add_names": ("*.shop.example",), "add_guards": ("shop.example",)}
        rejected = await admin.submit(page.form("team"), most_certificates="many", **checked)
        await admin.submit(rejected.form("team"), most_certificates="", guards="shop.example")
        assert api.services.access.teams.get_team("shop") == Team(
            groups=("shop-staff", "Pay Team"),
            names=("shop.example", "*.shop.example"),
            protected_names=("shop.example",),
        )


@pytest.mark.exhaustive
async def test_members_cannot_access_tokens_of_other_teams() -> None:
    async with member() as site:
        other, _ = await site.api.services.access.tokens.create_token(token_params(username="blog"))
        assert other.id not in (await site.browser.get("tokens")).body
        form = (await site.browser.get("token-create")).form("token-create")
        for page in ("token-replace", "token-revoke"):
            assert (await site.browser.get(f"{page}?id={other.id}")).status == 404
            assert (await site.browser.post(page, form.with_({"id": other.id, "typed": "blog"}))).status == 404
        assert (await site.browser.post("acme-key", form.with_({"id": other.id}))).status in {403, 404}
        assert site.api.services.access.tokens.get_token(other.id) == other


async def test_removing_group_from_team_ends_access_immediately() -> None:
    async with member() as site:
        assert (await site.browser.get("tokens")).status == 200
        await site.api.services.access.teams.save_team("shop", Team(groups=("others",)))
        assert (await site.browser.get("tokens")).goes_to.startswith("login")
        refused = await site.come_back(await site.begin())
        assert "not in any of the groups" in refused.text


@pytest.mark.exhaustive
async def test_member_of_two_teams_can_switch() -> None:
    async with member() as site:
        await site.api.services.access.teams.save_team("blog", Team(groups=(GROUP,)))
        site.api.harness.state.publish_certificate(certificate("theirs.example", "blog"))
        address = "certificate?owner=blog&issuer=le&domain=theirs.example"
        refused = (await site.browser.get(address)).root.one("main")
        (change,) = refused.all("form", action="login-owner")
        assert (await site.browser.submit(Form.read(change))).goes_to == address
        assert (await site.browser.get(address)).status == 200
        form = (await site.browser.get("token-create")).form("token-create")
        await site.browser.submit(form, scope=("read",))
        assert [token.username for token in site.api.services.access.tokens.list_tokens()] == ["blog"]


@pytest.mark.exhaustive
@pytest.mark.parametrize("asks_with", ["session", "token"])
async def test_requester_cannot_self_approve_with_token_of_their_other_team(asks_with: str) -> None:
    async with member() as site:
        client, teams = site.api.client, site.api.services.access.teams
        await teams.save_team("security", Team(groups=(GROUP,), protected_names=("*.pay.example",)))
        callers = dict[str, dict[str, str]]()
        for owner, purpose in (("shop", "robot"), ("security", "made by alice, made by bob")):
            if owner == "security":
                await site.browser.submit((await site.browser.get()).form("login-owner"), owner=owner)
            form = (await site.browser.get("token-create")).form("token-create")
            created = await site.browser.submit(form, scope=("create", "update"), purpose=purpose)
            callers[owner] = {"Authorization": f"Bearer {created.id('secret').all('pre')[0].text}"}
        request_body = {"owner": "shop", "issuer": "test", "domain": "a.pay.example"}
        if asks_with == "token":
            document = await (
                await client.post("/api/v1/certificate", json=request_body, headers=callers["shop"])
            ).get_data(True)
        else:
            await site.browser.submit((await site.browser.get()).form("login-owner"), owner="shop")
            form = (await site.browser.get("certificate-request")).form("certificate-request")
            document = (await site.browser.follow(await site.browser.submit(form, **request_body))).text
        assert "pending approval" in document.lower()
        (request,) = site.api.services.features.approvals.list_requests()
        refused = await client.post(f"/api/v1/approvals/{request.id}/approve", headers=callers["security"])
        assert (refused.status_code, "your own request" in await refused.get_data(True)) == (409, True)


async def test_members_set_their_teams_notification_contact() -> None:
    async with member() as site:
        everybody = NotificationReceiver(name="teams", to="mailtos://mail.example?to={contact}", teams=True)
        settings = site.api.harness.base.context.settings
        common = attrs.evolve(settings.common, notifications=(everybody,))
        settings.apply_config(attrs.evolve(settings.config, common=common))
        assert not site.api.services.monitoring.notifier.receivers
        form = (await site.browser.get("team-details?owner=shop")).form("team-contact")
        saved = await site.browser.submit(form, contact="shop&to=eve@example.com")
        assert saved.goes_to == "team-details?owner=shop&said=contact-changed"
        (receiver,) = site.api.services.monitoring.notifier.receivers
        assert (receiver.name, receiver.owners) == ("teams shop", ("shop",))
        address, _ = await site.api.services.monitoring.notifier._resolve_url_and_signing_secret(receiver)
        assert address == "mailtos://mail.example?to=shop%26to%3Deve%40example.com"


@pytest.mark.exhaustive
async def test_list_links_to_the_teams_that_the_viewer_may_see() -> None:
    async with member(Team(groups=(GROUP,), max_certificates=5)) as site:
        await site.api.services.access.teams.save_team("blog", Team(protected_names=("pay.example",)))
        (row,) = (await site.browser.get("teams")).id("team-list").one("tbody").all("tr")
        page = await site.browser.get(row.one("a")["href"])
        assert "Certificate quota 0 of 5" in page.id("limits").text
        assert "Delete team" not in page.text
        assert (await site.browser.get("team-details?owner=blog")).status == 404
        admin = await administrator(site.api)
        assert (await admin.get("teams?q=pay.ex")).id("team-list").one("tbody").one("th").text == "blog"
        assert not (await admin.get("team-details?owner=shop")).has_form("team-contact")


@pytest.mark.exhaustive
async def test_admin_creates_updates_and_deletes_a_team() -> None:
    async with open_sso_site(BARE) as site:
        admin = await administrator(site.api)
        form = (await admin.get("team")).form("team")
        error_page = await admin.submit(form, owner="shop", most_certificates="many", names="a_b c..d")
        assert {"names", "most_certificates"} <= error_page.wrong().keys()
        assert error_page.form("team").values["most_certificates"] == "many"
        assert (await admin.submit(form, owner="shop", guards="c..d")).wrong().keys() == {"guards"}
        saved = await admin.submit(form, owner="shop", groups="Web Team\nothers", names="*.shop.example, shop.example")
        assert saved.goes_to == "teams?said=team-created"
        assert site.api.services.access.teams.list_teams() == {
            "shop": Team(groups=("Web Team", "others"), names=("*.shop.example", "shop.example"))
        }
        again = (await admin.get("team?owner=shop")).form("team")
        assert again.values["groups"] == "Web Team\nothers"
        assert "can't be renamed" in (await admin.submit(again, owner="store")).wrong()["owner"]
        assert "A team with this name exists" in (await admin.submit(form, owner="shop")).wrong()["owner"]
        assert list(site.api.services.access.teams.list_teams()) == ["shop"]

        await site.api.services.access.tokens.create_token(token_params(username="shop"))
        page = await admin.get("team-remove?owner=shop")
        assert "Members of Web Team, others lose access" in page.text
        assert "typed" in (await admin.submit(page.form("team-remove"), typed="shp")).wrong()
        assert site.api.services.access.tokens.list_tokens()
        await admin.submit(page.form("team-remove"), typed="shop")
        assert (site.api.services.access.teams.list_teams(), site.api.services.access.tokens.list_tokens()) == ({}, [])
        assert (await admin.submit(again)).status == 404  # a form that was still open doesn't bring the team back


async def test_team_pages_show_only_the_teams_own_tokens() -> None:
    async with open_api() as api:
        await api.services.access.teams.save_team("shop", Team())
        await api.services.access.tokens.create_token(token_params(username="workshop"))
        admin = await administrator(api)
        link = (await admin.get("team-details?owner=shop")).id("team-figures").all("a")[-1]
        assert "No matching tokens" in (await admin.get(link["href"])).text
        deletion = await admin.get("team-remove?owner=shop")
        assert "(0)" not in deletion.text
        assert deletion.form("team-remove").values["revoke_tokens"] == "on"


async def test_saving_the_form_keeps_issuer_patterns() -> None:
    async with open_api() as api:
        await api.services.access.teams.save_team("shop", Team(issuers=("te*", "bare")))
        admin = await administrator(api)
        await admin.submit((await admin.get("team?owner=shop")).form("team"), contact="shop@example.com")
        assert api.services.access.teams.get_team("shop") == Team(issuers=("bare", "te*"), contact="shop@example.com")


async def test_form_does_not_overwrite_concurrent_changes() -> None:
    async with open_sso_site(BARE) as site:
        admin, teams = await administrator(site.api), site.api.services.access.teams
        await teams.save_team("shop", Team())
        form = (await admin.get("team?owner=shop")).form("team")
        await teams.save_team(
            "shop", Team(groups=(GROUP,), contact="shop@example.com", approved_names=("pay.example",))
        )
        page = await admin.submit(form, owner="shop", orders_a_week="50")
        assert "Contact: was empty, is now shop@example.com" in page.text
        assert (await admin.submit(page.form("team"))).goes_to == "teams?said=team-changed"
        team = Team(
            groups=(GROUP,), contact="shop@example.com", approved_names=("pay.example",), max_orders_per_week=50
        )
        assert teams.list_teams() == {"shop": team}


@pytest.mark.exhaustive
async def test_full_quota_is_the_headline_of_the_refusal() -> None:
    async with open_api() as api:
        await api.services.access.teams.save_team("alice", Team(max_certificates=1))
        await api.services.certificates.actions.request(ALICE, certificate_params())
        body = {"issuer": "test", "domain": "more.example.com"}
        problem = await (await api.client.post("/api/v1/certificate", json=body, headers=api.token())).get_json()
        assert (problem["type"], "quota" in problem["title"]) == ("/problems/name-not-allowed", True)
        assert "remedy" not in problem
        admin = await administrator(api)
        form = (await admin.get("certificate-request?owner=alice")).form("certificate-request")
        page = await admin.submit(form, domain="more.example.com")
        assert (page.status, problem["title"] in page.text, "its certificate quota is 1" in page.text) == (
            403,
            True,
            True,
        )
        assert not page.wrong(), "no other name would help"
