"""Single sign-on with OpenID Connect: the whole flow, and each way in which it can fail."""

from __future__ import annotations

from datetime import timedelta
from urllib.parse import parse_qs, urlencode, urlsplit

import attrs
import httpx
import pytest
from joserfc.jwk import KeySet

from acme_manager.common.errors import StorageUnavailable
from acme_manager.domain.access.session import OidcOwner
from acme_manager.domain.access.team import Team
from acme_manager.domain.access.token import COMBINABLE_SCOPES, Scope
from acme_manager.server.oidc.id_token import verify_and_decode_jwt
from acme_manager.server.web.access.login import MAX_SEALED_COOKIE_LENGTH
from tests.fakes.oidc import ISSUER
from tests.unit.server.api.audit.helpers import audited, entries
from tests.unit.server.api.harness import open_api
from tests.unit.server.services.harness import ALICE, MovableClock, certificate_params
from tests.unit.server.services.monitoring.catalogue.harness import certificate
from tests.unit.server.web.access.sso import OIDC, OUTSIDE, open_sso_site
from tests.unit.server.web.browser import Browser, Page


def logout_link(page: Page) -> dict[str, list[str]]:
    """Return the query of the identity provider's logout link."""
    (link,) = [link["href"] for link in page.root.all("a") if link["href"].startswith(ISSUER)]
    return parse_qs(urlsplit(link).query)


@pytest.mark.exhaustive
@pytest.mark.parametrize("quick", [0, 1, 4])
async def test_first_tab_logs_in_and_other_tabs_reuse_the_session(quick: int) -> None:
    async with open_sso_site() as site:
        tabs = [await site.begin(f"hosts?q={tab}") for tab in range(5)]
        assert (await site.come_back(tabs.pop(quick))).goes_to == f"hosts?q={quick}"
        assert {(await site.come_back(tab)).goes_to for tab in tabs} == {"./"}


async def test_pending_logins_of_other_tabs_leave_room_for_the_latest() -> None:
    async with open_sso_site() as site:
        pages = [f"certificates?q={tab}{'x' * 900}" for tab in range(9)]
        tabs = [await site.begin(page) for page in pages]
        assert len(site.browser.cookie("acme_manager_oidc")) <= MAX_SEALED_COOKIE_LENGTH
        assert (await site.come_back(tabs[-1])).goes_to == pages[-1]


@pytest.mark.exhaustive
async def test_member_of_many_teams_logs_in_behind_proxy_with_small_buffers() -> None:
    async with open_sso_site(attrs.evolve(OIDC, owners=())) as site:
        groups = [f"cn=certificates of team {number},ou=groups,dc=example,dc=com" for number in range(80)]
        for number, group in enumerate(groups):
            await site.api.services.access.teams.save_team(f"team-{number}", Team(groups=(group,)))
        site.provider.claims["groups"] = groups
        await site.come_back(await site.begin())
        assert "team-79" in (await site.browser.get()).text
        assert len(site.browser.cookie("acme_manager_session")) <= MAX_SEALED_COOKIE_LENGTH


async def test_login_before_teams_are_loaded_is_not_refused_permanently() -> None:
    async with open_sso_site(load=False) as site:
        site.provider.claims["groups"] = ["a-team"]
        page = await site.come_back(await site.begin())
        assert (page.status, "Ask an ACME Manager administrator" in page.said) == (503, False)
        site.provider.claims["groups"] = ["root"]
        assert (await site.come_back(await site.begin())).goes_to == "./"


@pytest.mark.exhaustive
async def test_member_of_several_teams_can_switch_owner() -> None:
    mail = OidcOwner("admins", "mail", (Scope.READ,))
    config = attrs.evolve(OIDC, owners=(*OIDC.owners, mail, OidcOwner("others", "secret", (Scope.READ,))))
    async with open_sso_site(config) as site, audited(site.api):
        for owner in ("web", "mail", "secret"):
            site.api.harness.state.publish_certificate(certificate(f"{owner}.example", owner))
        await site.come_back(await site.begin())
        first = await site.browser.get("certificates")
        assert "web.example" in first.text
        await site.browser.submit(first.form("login-owner"))
        other = await site.browser.get("certificates")
        assert ("mail.example" in other.text, "web.example" in other.text) == (True, False)
        assert "Owner mail, scopes: read." in other.id("account-menu").text
        refused = await site.browser.submit(other.form("login-owner"), owner="secret")
        assert "none of your SSO groups may act for the owner 'secret'" in refused.text
        assert "secret.example" not in (await site.browser.get("certificates")).text
        assert [entry["owner"] for entry in await entries(site.api, "?action=login&actor=alice")] == [
            "mail",
            "mail",
            "web",
        ]


@pytest.mark.exhaustive
async def test_missing_groups_claim_is_explained() -> None:
    async with open_sso_site(attrs.evolve(OIDC, own_username_scope=(Scope.CREATE,))) as site:
        site.provider.claims["groups"] = []
        await site.come_back(await site.begin())
        assert "None of your SSO groups is mapped to a team" in (await site.browser.get()).text
        site.api.harness.state.publish_certificate(certificate("hers.example", "alice"))
        site.provider.claims["groups"] = ["web-team"]
        await site.browser.submit((await site.browser.get()).form("logout"))
        await site.come_back(await site.begin())
        assert "no longer see 1 certificate owned by alice" in (await site.browser.get()).said


@pytest.mark.exhaustive
@pytest.mark.parametrize(("scope", "has_key"), [(Scope.READ, True), (Scope.REPORT, False)])
async def test_report_only_user_can_view_without_private_keys(scope: Scope, has_key: bool) -> None:
    async with open_sso_site(attrs.evolve(OIDC, owners=(OidcOwner("web-team", "alice", (scope,)),))) as site:
        await site.api.services.certificates.actions.request(ALICE, certificate_params(domain="hers.example"))
        await site.come_back(await site.begin())
        page = await site.browser.get("certificate?owner=alice&issuer=test&domain=hers.example")
        assert (page.status, ("certificate-key?" in page.body)) == (200, has_key)


@pytest.mark.exhaustive
async def test_owner_gets_group_permissions_and_requested_page() -> None:
    async with open_sso_site() as site, audited(site.api):
        for one in (certificate("hers.example", "web"), certificate("other.example", "alice")):
            site.api.harness.state.publish_certificate(one)
        wanted = await site.browser.get("certificates?q=example")
        login = await site.browser.follow(wanted)
        (button,) = [link for link in login.root.all("a") if link.text == "Log in with Example"]
        page = await site.browser.get(button["href"])
        assert "Secure" in page.headers["Set-Cookie"]
        assert "HttpOnly" in page.headers["Set-Cookie"]
        page = await site.come_back(page.goes_to)
        assert page.goes_to == "certificates?q=example"
        page = await site.browser.follow(page)
        assert "hers.example" in page.text
        assert "other.example" not in page.body
        home = await site.browser.get()
        assert "Owner web, scopes: create, read." in home.id("account-menu").text
        form = home.form("logout").with_({"owner": "alice", "issuer": "test", "domain": "new.example"})
        assert (await site.browser.post("certificate-request", form)).status == 404
        page = await site.browser.post("certificate-request", form | {"owner": "web"})
        assert page.goes_to.startswith("certificate?owner=web")
        assert (await site.browser.get("tokens")).status == 403
        assert (await site.browser.get("certificate-delete?owner=web&issuer=le&domain=hers.example")).status == 403
        noted = [
            (entry["action"], entry["actor"], entry["status"])
            for entry in reversed(await entries(site.api))
            if "status" in entry
        ]
        assert noted[0] == ("login", "oidc alice", 303)
        assert noted[1:3] == [("certificate.request", "oidc alice", status) for status in (404, 202)]
        assert noted[3:] == [("access.denied", "oidc alice", 403)] * 2


@pytest.mark.exhaustive
async def test_admin_has_full_access_and_logs_out_at_the_provider() -> None:
    async with open_sso_site() as site:
        site.provider.claims["groups"] = ["root", "web-team"]
        assert (await site.come_back(await site.begin())).goes_to == "./"
        page = await site.browser.get("token-create")
        assert page.status == 200
        out = await site.browser.follow(await site.browser.submit(page.form("logout")))
        query = logout_link(out)
        assert query["post_logout_redirect_uri"] == [f"{OUTSIDE}/ui/login"]
        (id_token,) = query["id_token_hint"]  # Okta refuses the log-out without it
        assert verify_and_decode_jwt(id_token, KeySet([site.provider.key]))["sub"] == "alice-1"
        assert "id_token_hint" not in logout_link(await site.browser.get("login?ended=1")), "it is kept for one page"
        assert (await site.browser.get("tokens")).status == 303
        site.provider.answers["openid-configuration"] = httpx.ConnectError("away")
        assert (await site.browser.get("login?ended=1")).status == 200


@pytest.mark.exhaustive
@pytest.mark.parametrize("groups", [120, 300])
async def test_long_id_token_is_omitted_to_fit_proxy_header_limits(groups: int) -> None:
    async with open_sso_site() as site:
        site.provider.claims["groups"] = ["root", *(f"group {number}" for number in range(groups))]
        page = await site.come_back(await site.begin())
        assert page.goes_to == "./"
        assert len(str(page.headers)) < 4096 - 300, "nginx takes 4 kB by default, with those of the HTTP server"
        page = await site.browser.get()
        out = await site.browser.follow(await site.browser.submit(page.form("logout")))
        assert logout_link(out).keys() == {"client_id", "post_logout_redirect_uri"}


async def test_user_without_mapped_group_is_refused_with_reason() -> None:
    async with open_sso_site() as site:
        site.provider.claims["groups"] = ["others"]
        page = await site.come_back(await site.begin("tokens"))
        assert page.status == 403
        assert "web-team" in page.said
        assert page.form("login").values["next"] == "tokens"
        assert (await site.browser.get()).status == 303
        assert site.api.served("acme_manager_ui_logins_total", outcome="refused") == 1


@pytest.mark.exhaustive
async def test_malicious_username_does_not_become_an_owner() -> None:
    async with open_sso_site(attrs.evolve(OIDC, owners=(), own_username_scope=COMBINABLE_SCOPES)) as site:
        for name in ("../web", "web/x", "<script>/", "a\x00b", " a", ".a"):
            site.provider.claims |= {"groups": [], "preferred_username": name}
            page = await site.come_back(await site.begin())
            assert page.status == 403, name
            assert not [script for script in page.root.all("script") if "src" not in script.attributes]
        site.provider.claims["preferred_username"] = "<b>carol</b>".replace("/", "")
        assert (await site.come_back(await site.begin())).goes_to == "./"
        page = await site.browser.get()
        assert "<b>" not in page.body
        assert "<b>carol<b>" in page.id("account-menu").text


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("changed", "status", "words"),
    [
        ({"state": "of another"}, 401, "a login started in this browser"),
        ({"state": ""}, 401, "a login started in this browser"),
        ({"iss": "https://evil.example"}, 401, "a different identity provider"),
        ({"code": ""}, 401, "has no authorization code"),
        ({"code": "stolen"}, 401, "took too long"),
        ({"error": "access_denied", "error_description": "<b>no</b>"}, 401, "cancelled"),
    ],
)
async def test_invalid_provider_response_is_rejected(changed: dict[str, str], status: int, words: str) -> None:
    async with open_sso_site() as site:
        page = await site.come_back(await site.begin(), **changed)
        assert page.status == status
        assert words in page.said
        assert "<b>" not in page.body
        assert not [
            cookie for cookie in page.headers.getlist("Set-Cookie") if cookie.startswith("acme_manager_session=")
        ]
        assert (await site.browser.get()).status == 303


async def test_callback_works_once_and_only_in_the_initiating_browser() -> None:
    async with open_sso_site() as site:
        link = await site.begin()
        other = attrs.evolve(site, browser=Browser(site.api))
        page = await other.come_back(link)
        assert page.status == 401
        assert "log in again at https://acme.example/ui/" in page.said
        state, code = parse_qs(urlsplit(link).query)["state"][0], site.provider.authorize(link)
        back = f"login-callback?{urlencode({'state': state, 'code': code})}"
        assert (await site.browser.get(back)).goes_to == "./"
        assert (await site.browser.get(back)).goes_to == "./"  # reloaded: the user is already logged in
        assert len(site.provider.asked("token")) == 1
        await other.begin()
        assert (await other.browser.get(back)).status == 401  # the callback belongs to another attempt


async def test_encrypted_cookie_is_valid_for_one_purpose_only() -> None:
    async with open_sso_site() as site:
        await site.come_back(await site.begin())
        session = site.browser.cookie("acme_manager_session")
        await site.begin()
        attempt = site.browser.cookie("acme_manager_oidc")
        stranger = site.api.client
        for cookies in (f"acme_manager_session={attempt}", f"acme_manager_oidc={session}; acme_manager_session=x"):
            for path in ("/ui/", "/ui/login-callback?state=x&code=y"):
                response = await stranger.get(path, headers={"Cookie": cookies})
                assert response.status_code in {303, 401}
                assert "acme_manager_session=g" not in str(response.headers.getlist("Set-Cookie"))


async def test_expired_login_attempt_must_restart() -> None:
    clock = MovableClock()
    async with open_sso_site(clock=clock) as site:
        link = await site.begin()
        clock.at += timedelta(minutes=10, seconds=1)
        page = await site.come_back(link)
        assert page.status == 401
        assert "longer than 10 minutes" in page.said


async def test_api_keys_and_tokens_work_during_provider_outage() -> None:
    async with open_sso_site() as site:
        site.provider.answers["openid-configuration"] = httpx.ConnectError("away")
        page = await site.browser.get("login-oidc?next=tokens")
        assert page.status == 503
        assert page.said
        assert (await site.browser.submit(page.form("login"), secret="admin")).goes_to == "tokens"


@pytest.mark.exhaustive
async def test_provider_outage_during_login_is_not_blamed_on_the_user() -> None:
    async with open_sso_site() as site:
        for _ in range(12):
            link = await site.begin()
            site.provider.answers["token"] = httpx.ConnectError("away")
            assert (await site.come_back(link)).status == 503
            site.provider.answers.clear()
        assert (await site.come_back(await site.begin())).goes_to == "./"


async def test_external_url_prefix_is_kept() -> None:
    async with open_sso_site(outside="https://proxy.example/certs") as site:
        link = await site.begin()
        assert parse_qs(urlsplit(link).query)["redirect_uri"] == ["https://proxy.example/certs/ui/login-callback"]


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "next", ["https://evil.example", "//evil.example", "/x", "javascript:alert(1)", "a\r\nb", "logout"]
)
async def test_no_open_redirect_after_login(next: str) -> None:
    async with open_sso_site() as site:
        assert (await site.come_back(await site.begin(next))).goes_to == "./"


@pytest.mark.exhaustive
async def test_callback_guesses_are_throttled() -> None:
    async with open_sso_site() as site:
        for _ in range(10):
            assert (await site.browser.get("login-callback?state=x&code=y")).status == 401
        page = await site.browser.get("login-callback?state=x&code=y")
        assert page.status == 429
        assert int(page.headers["Retry-After"]) >= 1
        assert (await site.browser.get("login-oidc")).status == 429


async def test_login_does_not_start_without_storage_or_provider() -> None:
    async with open_sso_site() as site:
        site.api.harness.storage.down = StorageUnavailable("sealed")
        assert (await site.browser.get("login-oidc")).status == 503
    async with open_api() as api:
        page = await Browser(api).get("login-oidc")
        assert page.status == 401
        assert "not configured" in page.said
        assert not (await Browser(api).get("login")).root.all("a", href="login-oidc")
