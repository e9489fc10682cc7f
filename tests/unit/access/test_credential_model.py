"""Random changes to tokens, teams and users never let a credential obtain more than an independent model allows.

The issuer is restricted. After every step, each credential that ever existed tries to obtain a key from the issuer.
"""

from __future__ import annotations

import itertools
import random
import re

import attrs
import pytest

from acme_manager.config.ui import OidcConfig
from acme_manager.domain.session import LoginPermissions
from acme_manager.domain.token import FULL_ACCESS_SCOPES
from acme_manager.web.viewer import SESSION_COOKIE
from tests.unit.acme_server.world import Client, open_acme_test_server
from tests.unit.api.world import ADMIN, Api
from tests.unit.services.certificates.test_actions import csr_for
from tests.unit.web.browser import Browser
from tests.unit.web.test_acme_key import copyable_texts
from tests.unit.web.test_login import configure
from tests.unit.web.test_tokens import secret_of

ISSUER = "test"
TEAM = "shop"
GROUP = "shop-staff"
ADMINISTRATOR = "the administrator"
MEMBERS = ("ann", "bob", "eve")
OIDC = OidcConfig(issuer_url="https://login.test", client_id="acme")
AGENT_CERTIFICATE = {"issuer": ISSUER, "domain": "agent.example.com"}  # its key is on a host
SERVER_CERTIFICATE = {"issuer": ISSUER, "domain": "www.example.com"}
MAX_TOKENS = 4
MAX_ACCOUNTS = 5


@attrs.define(eq=False)
class ModelToken:
    id: str
    bearer: str
    holder: str  # who obtained the secret
    lists_issuer: bool
    is_granted: bool
    is_revoked: bool = False


@attrs.define(eq=False)
class ModelAccount:
    client: Client
    token: ModelToken
    creator: str
    has_ended: bool = False


@attrs.define(eq=False)
class ModelCommand:
    id: str
    code: str
    creator: str
    is_open: bool = True


class Site:
    """The server, driven only through its API, pages and ACME endpoint, and the model beside it."""

    def __init__(self, acme_site, rng):
        self.acme_site = acme_site
        self.api = Api(world=acme_site.world, services=acme_site.world.services, app=acme_site.http.app)
        self.rng = rng
        self.numbers = itertools.count()
        self.team_exists = False
        self.team_is_granted = False
        self.locked = set()
        self.tokens = []
        self.former_bearers = []
        self.accounts = []
        self.commands = []
        self.browsers = {}

    async def prepare(self):
        settings = self.api.services.settings
        issuers = {**settings.issuers, ISSUER: attrs.evolve(settings.issuers[ISSUER], restricted=True)}
        settings.apply_config(attrs.evolve(settings.config, issuers=issuers))
        self.configure_logins()
        await self.save_team()
        agent_request = {**AGENT_CERTIFICATE, "csr": csr_for(AGENT_CERTIFICATE["domain"])}
        for request in (agent_request, SERVER_CERTIFICATE):
            await self.administer("POST", f"/certificate?owner={TEAM}", request)
        sessions = self.api.services.sessions
        for name in MEMBERS:
            rights = LoginPermissions(owner=TEAM, scope=FULL_ACCESS_SCOPES, groups=(GROUP,))
            self.browsers[name] = Browser(self.api)
            cookie = await sessions.encrypt_session(sessions.log_in_with_oidc(name, rights))
            self.browsers[name].keep(SESSION_COOKIE, cookie)

    def configure_logins(self):
        oidc = attrs.evolve(OIDC, locked_users=tuple(self.locked))
        configure(self.api, oidc=oidc, external_url="https://certificates.test")

    async def administer(self, method, path, body=None):
        response = await self.api.client.open(f"/api/v1{path}", method=method, json=body, headers=ADMIN)
        assert response.status_code < 300, await response.get_data()
        return await response.get_json()

    @property
    def members(self):
        return [name for name in MEMBERS if name not in self.locked] if self.team_exists else []

    @property
    def valid_tokens(self):
        return [token for token in self.tokens if not token.is_revoked]

    def list_possible_steps(self):
        steps = [self.save_team]
        if len(self.valid_tokens) < MAX_TOKENS:
            steps += [self.administrator_creates_token] * 2
        if self.valid_tokens:
            steps += [self.edit_description, self.toggle_issuer, self.administrator_rotates, self.revoke_token]
        if self.valid_tokens and sum(not account.token.is_revoked for account in self.accounts) < MAX_ACCOUNTS:
            steps += [self.register_account] * 3
        if self.members:
            steps += [self.member_creates_token, self.member_creates_command, self.lock_user] * 2 + [self.delete_team]
        if self.members and self.valid_tokens:
            steps += [self.member_rotates]
        if any(command.is_open for command in self.commands):
            steps += [self.cancel_command]
        return steps

    # --- steps

    async def save_team(self):
        self.team_exists = True
        self.team_is_granted = self.rng.random() < 0.25
        issuers = [ISSUER] if self.team_is_granted else []
        await self.administer("PUT", f"/team/{TEAM}", {"groups": [GROUP], "issuers": issuers})

    async def delete_team(self):
        await self.administer("DELETE", f"/team/{TEAM}?revoke_tokens=true")
        self.team_exists = False
        self.team_is_granted = False
        for token in self.tokens:
            token.is_revoked = True
        for command in self.commands:
            command.is_open = False

    async def lock_user(self):
        if len(self.members) > 1:
            self.locked.add(self.rng.choice(self.members))
            self.configure_logins()

    async def administrator_creates_token(self):
        lists_issuer = self.rng.random() < 0.7
        body = {
            "username": TEAM,
            "scope": ["create", "read", "update"],
            "domains": ["*.example.com"],
            "issuers": [ISSUER] if lists_issuer else [],
            "duration": "90d",
        }
        created = await self.administer("POST", "/token", body)
        self.tokens.append(ModelToken(created["id"], created["token"], ADMINISTRATOR, lists_issuer, lists_issuer))

    async def member_creates_token(self):
        member = self.rng.choice(self.members)
        browser = self.browsers[member]
        form = (await browser.get("token-create")).form("token-create")
        page = await browser.submit(form, scope=("create", "read", "update"), domains="*.example.com", issuers=ISSUER)
        bearer = secret_of(page)
        token_id = self.api.services.tokens.authenticate(bearer).id
        self.tokens.append(ModelToken(token_id, bearer, member, lists_issuer=True, is_granted=False))

    async def edit_description(self):
        purpose = self.rng.choice(["", "Build server", "made by ann", "host web1"])
        body = {"id": self.rng.choice(self.valid_tokens).id, "purpose": purpose, "keep_secret": True}
        await self.administer("PUT", "/token", body)

    async def toggle_issuer(self):
        token = self.rng.choice(self.valid_tokens)
        token.lists_issuer = not token.lists_issuer
        token.is_granted = token.lists_issuer and token.holder == ADMINISTRATOR
        body = {"id": token.id, "issuers": [ISSUER] if token.lists_issuer else [], "keep_secret": True}
        await self.administer("PUT", "/token", body)

    async def administrator_rotates(self):
        token = self.rng.choice(self.valid_tokens)
        ends_accounts = self.rng.random() < 0.3
        rotated = await self.administer("POST", f"/token/{token.id}/rotate?end_acme_accounts={ends_accounts}")
        self.hand_over(token, rotated["token"], ADMINISTRATOR, ends_accounts)

    async def member_rotates(self):
        token = self.rng.choice(self.valid_tokens)
        member = self.rng.choice(self.members)
        ends_accounts = self.rng.random() < 0.3
        browser = self.browsers[member]
        confirmation = await browser.get(f"token-rotate?id={token.id}")
        assert ("ask an administrator to rotate" in confirmation.text) == (
            token.is_granted and not self.team_is_granted
        )
        page = await browser.submit(confirmation.form("token-rotate"), end_acme_accounts="on" if ends_accounts else ())
        self.hand_over(token, secret_of(page), member, ends_accounts)
        token.is_granted = False

    def hand_over(self, token, bearer, holder, ends_accounts):
        self.former_bearers.append(token.bearer)
        token.bearer = bearer
        token.holder = holder
        for account in self.accounts:
            account.has_ended |= ends_accounts and account.token is token

    async def revoke_token(self):
        token = self.rng.choice(self.valid_tokens)
        await self.administer("DELETE", f"/token/{token.id}")
        token.is_revoked = True

    async def register_account(self):
        token = self.rng.choice(self.valid_tokens)
        if self.members and self.rng.random() < 0.6:
            creator = self.rng.choice(self.members)
            browser = self.browsers[creator]
            form_token = (await browser.get("tokens")).form("logout").values["form_token"]
            _, kid, hmac_key, *_ = copyable_texts(
                await browser.post("acme-key", {"id": token.id, "form_token": form_token})
            )
            eab = {"kid": kid, "hmac_key": hmac_key}
        else:
            creator = token.holder
            response = await self.api.client.post("/api/v1/token/self/acme-key", headers=bearing(token.bearer))
            eab = await response.get_json()
        client = self.acme_site.client()
        response, record = await client.register(eab)
        assert response.status_code == 201, record
        self.accounts.append(ModelAccount(client, token, creator))

    async def member_creates_command(self):
        member = self.rng.choice(self.members)
        browser = self.browsers[member]
        confirmation = await browser.get(f"host-add?certificate={TEAM}/{ISSUER}/{SERVER_CERTIFICATE['domain']}")
        page = await browser.submit(confirmation.form("host-add"))
        code = re.search(r"/install/([\w-]+)", page.text)[1]
        command_id = re.search(r"line=([0-9a-f]{32})", page.body)[1]
        self.commands.append(ModelCommand(command_id, code, member))

    async def cancel_command(self):
        open_commands = [command for command in self.commands if command.is_open]
        listed = await self.administer("GET", "/enrollments")
        assert {entry["id"]: entry["origin"]["sso_user"] for entry in listed} == {
            command.id: command.creator for command in open_commands
        }
        command = self.rng.choice(open_commands)
        await self.administer("DELETE", f"/enrollments/{command.id}")
        command.is_open = False

    # --- every way to obtain a key

    def make_new_name(self):
        return f"n{next(self.numbers)}.example.com"

    async def try_token(self, bearer, is_allowed, description):
        body = {"issuer": ISSUER, "domain": self.make_new_name()}
        response = await self.api.client.post("/api/v1/certificate", json=body, headers=bearing(bearer))
        assert response.status_code in ({201} if is_allowed else {401, 403}), f"a new name for {description}"
        if not is_allowed:
            takeover = await self.api.client.put("/api/v1/certificate", json=AGENT_CERTIFICATE, headers=bearing(bearer))
            assert takeover.status_code in {401, 403}, f"the agent's identity for {description}"

    async def check_all_credentials(self):
        for token in self.tokens:
            is_allowed = not token.is_revoked and (token.is_granted or self.team_is_granted)
            await self.try_token(token.bearer, is_allowed, token)
        for bearer in self.former_bearers[-2:]:
            await self.try_token(bearer, False, "a former secret")
        for account in self.accounts:
            token = account.token
            is_creator_gone = account.creator in self.locked and token.holder != account.creator
            is_valid = not (token.is_revoked or account.has_ended or is_creator_gone)
            is_granted = self.team_is_granted or (token.is_granted and account.creator == ADMINISTRATOR)
            response, _ = await account.client.order(self.make_new_name())
            expected = {201} if is_valid and is_granted else {400, 401, 403}
            assert response.status_code in expected, f"an order of {account.creator}'s account for {token}"
        for command in self.commands:
            response = await self.api.client.post("/api/v1/invitation/host", json={"code": command.code})
            is_allowed = command.is_open and command.creator in self.members
            assert response.status_code in ({200} if is_allowed else {403, 409}), command


def bearing(bearer):
    return {"Authorization": f"Bearer {bearer}"}


@pytest.mark.parametrize("seed", [*range(4), *(pytest.param(seed, marks=pytest.mark.long) for seed in range(4, 24))])
async def test_credentials_obtain_exactly_what_the_model_allows(seed):
    async with open_acme_test_server(serve=False) as acme_site:
        site = Site(acme_site, random.Random(seed))
        await site.prepare()
        for _ in range(25):
            step = site.rng.choice(site.list_possible_steps())
            print(step.__name__)  # noqa: T201 shown after a failure
            await step()
            await site.check_all_credentials()
