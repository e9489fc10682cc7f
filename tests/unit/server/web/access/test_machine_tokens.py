"""The forms for agent tokens and ACME clients, and how their tokens are edited and extended."""

from datetime import timedelta

import pytest
from msgspec.structs import replace

from acme_manager.domain.access.token import FULL_ACCESS_SCOPES, NEVER_EXPIRES, Scope, parse_token_expiry
from tests.unit.server.acme_server.harness import open_acme_test_server
from tests.unit.server.api.harness import Api, open_api
from tests.unit.server.services.harness import ALICE, MovableClock, certificate_params
from tests.unit.server.web.access.helpers import copyable_texts, secret_of, status_of
from tests.unit.server.web.access.sso import TEAM, member
from tests.unit.server.web.browser import administrator

pytestmark = pytest.mark.exhaustive


async def submit(browser, address, **fields):
    page = await browser.get(address)
    return await browser.submit(page.form(address.partition("?")[0]), **fields)


def token_of(api, page):
    return api.services.access.tokens.authenticate(secret_of(page))


def days_left(api, token):
    expires = api.services.access.tokens.get_token(token.id).expires
    if expires == NEVER_EXPIRES:
        return None
    return round((parse_token_expiry(expires) - api.services.clock.now()) / timedelta(days=1))


async def test_each_kind_of_agent_gets_only_the_access_that_it_needs():
    async with open_api() as api:
        await api.harness.certificates.request(ALICE, certificate_params())
        admin = await administrator(api)
        for fields, scopes, can_read in (
            ({}, (Scope.READ,), False),
            ({"installs": "test/example.com"}, (Scope.READ,), True),
            ({"domains": "own.example"}, FULL_ACCESS_SCOPES, False),
        ):
            form = (await admin.get("agent-token-create?username=alice")).form("agent-token-create")
            assert f"covers {can_read:d} of 1" in (await admin.post("token-check", form.with_(fields))).text
            page = await admin.submit(form, **fields)
            token = token_of(api, page)
            assert (token.machine, token.expires, token.scope) == ("agent", NEVER_EXPIRES, scopes)
            assert "All certificates" not in page.text
            headers = {"Authorization": f"Bearer {secret_of(page)}"}
            download = await api.client.get("/api/v1/certificate/test/example.com", headers=headers)
            assert (download.status_code == 200) == can_read
        for fields in ({"copied": "on"}, {"issuers": "test"}):  # each token would read all certificates
            assert (await admin.submit(form, **fields)).status == 400


async def test_installation_tab_gives_a_rotating_secret_to_no_script():
    async with open_api() as api:
        await api.harness.certificates.request(ALICE, certificate_params())
        admin = await administrator(api)
        tab = await admin.get(
            "certificate?owner=alice&issuer=test&domain=example.com&tab=installation&target=manual-agent"
        )
        page = await admin.submit(await admin.open_confirmation(tab, "agent-token-create"))
        assert token_of(api, page).installs == ("test/example.com",)
        assert secret_of(page) in page.id("install").text
        assert "curl" not in page.text


@pytest.mark.parametrize(
    ("settings", "administrator_days", "member_days", "member_days_without_rotation"),
    [
        ({}, None, 730, 730),
        ({"allow_lasting_tokens": True}, None, None, 730),
        ({"allow_lasting_tokens": True, "max_token_days": 30}, 30, 30, 30),
    ],
)
async def test_default_lifetime(settings, administrator_days, member_days, member_days_without_rotation):
    async with member(replace(TEAM, **settings)) as site:
        api = site.api
        admin = await administrator(api)

        async def create(browser, **fields):
            page = await submit(browser, "agent-token-create?username=shop", domains="shop.example", **fields)
            token = token_of(api, page)
            assert token.machine or token.renewal is None
            return token.machine, days_left(api, token)

        assert await create(admin) == ("agent", administrator_days)
        assert await create(admin, duration="7d") == ("agent", 7)
        assert await create(admin, copied="on") == ("", administrator_days)
        assert await create(site.browser) == ("agent", member_days)
        assert await create(site.browser, copied="on") == ("", member_days_without_rotation)


async def test_new_acme_client_gets_working_credentials_that_do_not_expire():
    async with open_acme_test_server() as server:
        api = Api(harness=server.harness, services=server.harness.services, app=server.http.app)
        admin = await administrator(api)
        assert list((await submit(admin, "acme-client-create")).wrong()) == ["domains"]
        _, kid, hmac_key, *_ = copyable_texts(await submit(admin, "acme-client-create", domains="example.com"))
        client = server.client()
        await client.register({"kid": kid, "hmac_key": hmac_key})
        await client.certificate("example.com")
        (token,) = api.services.access.tokens.list_tokens()
        assert (token.machine, token.expires, token.scope) == ("acme-client", NEVER_EXPIRES, (Scope.CREATE,))
        assert "Kind ACME client" in (await admin.get(f"token?id={token.id}")).text


@pytest.mark.parametrize(
    ("form", "duration", "days"),
    [("agent-token-create", "never", None), ("agent-token-create", "1y", 365), ("token-create", "never", None)],
)
async def test_expired_token_is_extended_and_no_edit_undoes_that(form, duration, days):
    async with open_api(clock=MovableClock()) as api:
        page = await submit(await administrator(api), form, duration="1d")
        token = token_of(api, page)
        api.harness.base.clock.at += timedelta(days=5)
        admin = await administrator(api)
        assert await status_of(api, secret_of(page)) == 401
        extension = await admin.open_confirmation(await admin.get("tokens"), "token-extend")
        for mistake in ("", "soon"):
            assert list((await admin.submit(extension, duration=mistake)).wrong()) == ["duration"]
        await admin.submit(extension, duration=duration)
        assert await status_of(api, secret_of(page)) == 200
        for keep_secret in ("on", ""):
            assert (await submit(admin, f"token-replace?id={token.id}", keep_secret=keep_secret)).status < 400
            assert api.services.access.tokens.get_token(token.id).machine == token.machine
            assert days_left(api, token) == days


async def test_member_gets_the_secret_of_a_lasting_token_only_if_the_team_is_allowed():
    async with member() as site:
        admin = await administrator(site.api)
        token = token_of(site.api, await submit(admin, "agent-token-create", username="shop", duration="never"))
        for checkbox, is_allowed in (("on", True), ((), False)):
            assert (await submit(admin, "team?owner=shop", allow_lasting_tokens=checkbox)).status == 303
            assert (await submit(admin, "team?owner=shop")).status == 303
            assert ("Need not expire" in (await admin.get("team-details?owner=shop")).text) == is_allowed
            for form in ("token-rotate", "token-replace"):
                assert ((await submit(site.browser, f"{form}?id={token.id}")).status == 200) == is_allowed
            assert days_left(site.api, token) is None


async def test_member_prolongs_an_agent_token_but_is_not_offered_an_earlier_date():
    async with member() as site:
        long_lived = token_of(site.api, await submit(site.browser, "agent-token-create"))
        assert not (await site.browser.get("tokens")).has_form("token-renewal")
        token = token_of(site.api, await submit(site.browser, "agent-token-create", duration="20d"))
        form = (await site.browser.get("tokens")).form("token-renewal")
        assert (await site.browser.submit(form, id=long_lived.id)).status == 400
        await site.browser.submit(form)
        assert days_left(site.api, token) == 365
