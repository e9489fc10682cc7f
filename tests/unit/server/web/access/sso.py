"""A site with single sign-on, and a team member who logs in there."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any
from urllib.parse import parse_qs, urlencode, urlsplit

import attrs

from acme_manager.common.config.ui import OidcConfig
from acme_manager.domain.access.session import OidcOwner
from acme_manager.domain.access.team import Team
from acme_manager.domain.access.token import Scope
from acme_manager.server.oidc.providers import OidcClientCache
from tests.fakes.oidc import CLIENT_ID, CLIENT_SECRET, ISSUER, FakeProvider
from tests.unit.server.api.harness import Api, open_api
from tests.unit.server.services.harness import FixedClock
from tests.unit.server.web.access.helpers import configure
from tests.unit.server.web.browser import Browser, Page

OUTSIDE = "https://acme.example"
OIDC = OidcConfig(
    issuer_url=ISSUER,
    client_id=CLIENT_ID,
    client_secret=CLIENT_SECRET,
    admin_groups=("root",),
    owners=(OidcOwner("web-team", "web", (Scope.READ, Scope.CREATE)),),
    label="Example",
)
GROUP = "web-team"  # configuration of the identity provider
BARE = attrs.evolve(OIDC, owners=())
TEAM = Team(groups=(GROUP,))


@attrs.frozen
class SsoSite:
    """A browser and a node that is configured with an identity provider."""

    api: Api
    provider: FakeProvider
    browser: Browser

    async def begin(self, next: str = "") -> str:
        """Start a login, and return the redirect target at the identity provider."""
        address = "login-oidc" + (f"?{urlencode({'next': next})}" if next else "")
        to = (await self.browser.get(address)).goes_to
        assert to.startswith(f"{ISSUER}/authorize?")
        return to

    async def come_back(self, link: str, **changed: str) -> Page:
        """Call the callback URL, as after a successful login at the identity provider."""
        query = parse_qs(urlsplit(link).query)
        answer = {"state": query["state"][0], "code": self.provider.authorize(link), "iss": ISSUER} | changed
        return await self.browser.get(f"login-callback?{urlencode(answer)}")


@asynccontextmanager
async def open_sso_site(config: OidcConfig = OIDC, outside: str = OUTSIDE, **options: Any) -> AsyncIterator[SsoSite]:
    provider = FakeProvider()
    async with open_api(replaced={"access.oidc": OidcClientCache(FixedClock(), provider)}, **options) as api:
        configure(api, oidc=config, external_url=outside)
        yield SsoSite(api, provider, Browser(api))


@asynccontextmanager
async def member(team: Team = TEAM) -> AsyncIterator[SsoSite]:
    """Log in a member of the team `shop`, which has no entry in the configuration."""
    async with open_sso_site(BARE) as site:
        await site.api.services.access.teams.save_team("shop", team)
        assert (await site.come_back(await site.begin())).goes_to == "./"
        yield site
