"""A model of the credentials, and the server that is compared with the model."""

from __future__ import annotations

import itertools
import random
import re

import attrs

from acme_manager.common.config.ui import OidcConfig
from acme_manager.domain.access.session import LoginPermissions
from acme_manager.domain.access.token import FULL_ACCESS_SCOPES
from acme_manager.server.web.access.viewer import SESSION_COOKIE
from tests.fakes.storage import MemoryStorage
from tests.unit.server.access.certificate_model import CertificateModel
from tests.unit.server.access.user_model import UserModel
from tests.unit.server.acme_server.harness import Client
from tests.unit.server.api.harness import ADMIN, Api
from tests.unit.server.services.backup.helpers import create_backup_bytes, restore
from tests.unit.server.services.certificates.helpers import csr_for
from tests.unit.server.services.harness import FixedClock
from tests.unit.server.web.access.helpers import configure, configure_common, copyable_texts, secret_of
from tests.unit.server.web.browser import Browser

ISSUER = "test"
TEAM = "shop"
GROUP = "shop-staff"
ADMINISTRATOR = "the administrator"
MEMBERS = ("ann", "bob", "eve")
STORAGE_PREFIXES = {"certificate_prefix": "certificates", "token_prefix": "tokens"}
OIDC = OidcConfig(issuer_url="https://login.test", client_id="acme")
AGENT_CERTIFICATE = {"issuer": ISSUER, "domain": "agent.example.com"}  # its key is on a host
SERVER_CERTIFICATE = {"issuer": ISSUER, "domain": "www.example.com"}
PROTECTED_CERTIFICATE = {"issuer": ISSUER, "domain": "pay.example.com"}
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
    is_members: bool  # a member obtained its EAB credentials
    has_ended: bool = False


@attrs.define(eq=False)
class ModelHost:
    token_id: str
    bearer: str
    creator: str
    is_revoked: bool = False


@attrs.define(eq=False)
class ModelCommand:
    id: str
    code: str
    creator: str
    is_open: bool = True


@attrs.frozen
class Backup:
    """A backup file, and the model's state at that time."""

    content: bytes
    site_fields: dict
    credential_fields: dict
    parts: dict


class Site:
    """The server, driven only through its API, pages and ACME endpoint, and the model beside it."""

    def __init__(self, rng):
        self.storage = MemoryStorage(FixedClock())
        self.backup = None
        self.is_approved = False
        self.offboarded = frozenset()
        self.former_browsers = []
        self.former_eab_credentials = []
        self.hosts = []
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
        # Each part models one kind of named object, and takes steps of its own.
        seed = rng.random()
        self.parts = [CertificateModel(self, random.Random(seed)), UserModel(self, random.Random(seed))]

    async def connect(self, acme_site):
        """Continue on a node that has just started."""
        self.acme_site = acme_site
        self.api = Api(harness=acme_site.harness, services=acme_site.harness.services, app=acme_site.http.app)
        settings = self.api.services.settings
        issuers = {**settings.issuers, ISSUER: attrs.evolve(settings.issuers[ISSUER], restricted=True)}
        settings.apply_config(attrs.evolve(settings.config, issuers=issuers))
        self.configure_logins()
        for account in self.accounts:
            account.client.http = acme_site.http
        await acme_site.acme.accounts.clean_up_accounts()  # a leader's first run
        self.former_browsers = []
        self.former_eab_credentials = []  # a restore undoes offboardings
        for name in set(MEMBERS) - self.locked - self.offboarded:
            await self.log_in(name)

    async def prepare(self):
        await self.save_team()
        await self.administer("PUT", "/team/security", {"protected_names": [PROTECTED_CERTIFICATE["domain"]]})
        agent_request = {**AGENT_CERTIFICATE, "csr": csr_for(AGENT_CERTIFICATE["domain"])}
        for request in (agent_request, SERVER_CERTIFICATE):
            await self.administer("POST", f"/certificate?owner={TEAM}", request)

    async def log_in(self, name):
        sessions = self.api.services.access.sessions
        rights = LoginPermissions(owner=TEAM, scope=FULL_ACCESS_SCOPES, groups=(GROUP,))
        self.browsers[name] = Browser(self.api)
        self.browsers[name].keep(
            SESSION_COOKIE, await sessions.encrypt_session(sessions.log_in_with_oidc(name, rights))
        )

    def configure_logins(self):
        oidc = attrs.evolve(OIDC, locked_users=tuple(self.locked))
        configure(self.api, oidc=oidc, external_url="https://certificates.test")

    async def administer(self, method, path, body=None):
        response = await self.api.client.open(f"/api/v1{path}", method=method, json=body, headers=ADMIN)
        assert response.status_code < 300, await response.get_data()
        return await response.get_json()

    @property
    def members(self):
        return [name for name in MEMBERS if name not in self.locked | self.offboarded] if self.team_exists else []

    @property
    def valid_tokens(self):
        return [token for token in self.tokens if not token.is_revoked]

    @property
    def granted_tokens(self):
        return [token for token in self.valid_tokens if token.is_granted or self.team_is_granted]

    @property
    def usable_commands(self):
        return [command for command in self.commands if command.is_open and command.creator in self.members]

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
        steps += [self.cancel_command] * any(command.is_open for command in self.commands)
        steps += [self.enroll_host] * 3 * bool(self.usable_commands)
        steps += [self.offboard_user] * 2 * (len(self.members) > 1)
        steps += [self.readmit_user] * bool(self.offboarded)
        steps += [self.toggle_approval] * bool(self.granted_tokens)
        steps += [self.back_up] if self.backup is None else [self.restore]
        return steps

    # --- steps

    async def save_team(self):
        self.team_exists = True
        self.team_is_granted = self.rng.random() < 0.25
        issuers = [ISSUER] if self.team_is_granted else []
        await self.administer("PUT", f"/team/{TEAM}", {"groups": [GROUP], "issuers": issuers})

    async def delete_team(self):
        revokes_tokens = self.rng.random() < 0.7
        await self.administer("DELETE", f"/team/{TEAM}?revoke_tokens={str(revokes_tokens).lower()}")
        self.team_exists = False
        self.team_is_granted = False
        self.is_approved = False
        for token in (*self.tokens, *self.hosts):
            token.is_revoked |= revokes_tokens
        for command in self.commands:
            command.is_open = False

    async def toggle_approval(self):
        if not self.is_approved:
            await self.request_protected_name(self.granted_tokens[0])
        [approval] = await self.administer("GET", "/approvals")
        await self.administer(
            "POST", f"/approvals/{approval['id']}/{'withdraw' if self.is_approved else 'approve'}", {}
        )
        self.is_approved = not self.is_approved

    async def offboard_user(self):
        name = self.rng.choice(self.members)
        tokens = [token for token in self.valid_tokens if token.holder == name]
        hosts = [host for host in self.hosts if host.creator == name and not host.is_revoked]
        accounts = [
            account
            for account in self.accounts
            if account.creator == name and not (account.has_ended or account.token.is_revoked)
        ]
        review = await self.administer("GET", f"/access-review?user={name.upper()}")
        assert {token["id"] for token in review["tokens"]} == {
            *(token.id for token in tokens),
            *(host.token_id for host in hosts),
        }
        assert {account["id"] for account in review["acme_accounts"]} == set(map(get_account_id, accounts))
        kept = [credential for credential in (*tokens, *hosts) if self.rng.random() < 0.5]
        kept += [
            account
            for account in accounts
            if self.rng.random() < 0.5 and (account.token in kept or account.token not in tokens)
        ]
        kept_ids = [token.id for token in tokens if token in kept]
        kept_ids += [host.token_id for host in hosts if host in kept]
        kept_ids += [get_account_id(account) for account in accounts if account in kept]
        for token in self.valid_tokens[:2]:
            self.former_eab_credentials.append(await self.get_members_eab_credentials(name, token))
        body = {"user": name, "hand_over": kept_ids, "in_use": "end", "force": True}
        result = await self.administer("POST", "/users/offboard", body)
        new_secrets = {secret["id"]: secret["token"] for secret in result["new_secrets"]}
        for token in tokens:
            token.is_revoked = token not in kept
            if token in kept:
                self.hand_over(token, new_secrets[token.id], ADMINISTRATOR, ends_accounts=False)
        for host in hosts:
            host.is_revoked = host not in kept
            host.creator = ADMINISTRATOR
        for account in accounts:
            account.has_ended = account not in kept
            account.creator = ADMINISTRATOR
        for command in self.commands:
            command.is_open &= command.creator != name
        self.offboarded |= {name}
        self.former_browsers.append(self.browsers.pop(name))

    async def readmit_user(self):
        name = self.rng.choice(sorted(self.offboarded))
        await self.administer("POST", "/users/readmit", {"user": name})
        self.offboarded -= {name}
        if name not in self.locked:
            await self.log_in(name)

    async def back_up(self):
        site_fields = ("team_exists", "team_is_granted", "is_approved", "offboarded")
        credentials = (*self.tokens, *self.accounts, *self.hosts)
        self.backup = Backup(
            await create_backup_bytes(self.storage, STORAGE_PREFIXES),
            {name: getattr(self, name) for name in site_fields},
            {credential: attrs.asdict(credential, recurse=False) for credential in credentials},
            {part: part.back_up() for part in self.parts},
        )

    async def restore(self):
        """Restore the backup into new storage, on which the test starts the next node."""
        self.storage = MemoryStorage(FixedClock())
        await restore(self.backup.content, self.storage, STORAGE_PREFIXES)
        self.former_bearers += [token.bearer for token in self.tokens]
        for token in (*self.tokens, *self.hosts):
            token.is_revoked = True
        for account in self.accounts:
            account.has_ended = True
        for command in self.commands:
            command.is_open = False
        for part, state in self.backup.parts.items():
            part.restore(state)
        vars(self).update(self.backup.site_fields)
        for credential, fields in self.backup.credential_fields.items():
            for name, value in fields.items():
                setattr(credential, name, value)
        restored_bearers = {token.bearer for token in self.valid_tokens}
        self.former_bearers = [bearer for bearer in self.former_bearers if bearer not in restored_bearers]
        self.backup = None

    async def review_restore(self):
        valid_ids = {token.id for token in self.valid_tokens}
        valid_ids.update(host.token_id for host in self.hosts if not host.is_revoked)
        valid_ids.update(*(part.token_ids for part in self.parts))
        review = await self.administer("GET", "/restore-review")
        assert {token["id"] for token in review["tokens"]} == valid_ids
        await self.administer("POST", "/restore-review/complete")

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
        token_id = self.api.services.access.tokens.authenticate(bearer).id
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

    async def get_members_eab_credentials(self, member, token):
        browser = self.browsers[member]
        form_token = (await browser.get("tokens")).form("logout").values["form_token"]
        _, kid, hmac_key, *_ = copyable_texts(
            await browser.post("acme-key", {"id": token.id, "form_token": form_token})
        )
        return {"kid": kid, "hmac_key": hmac_key}

    async def register_account(self):
        token = self.rng.choice(self.valid_tokens)
        if self.members and self.rng.random() < 0.6:
            creator = self.rng.choice(self.members)
            eab = await self.get_members_eab_credentials(creator, token)
        else:
            creator = token.holder
            response = await self.api.client.post("/api/v1/token/self/acme-key", headers=bearer_headers(token.bearer))
            eab = await response.get_json()
        client = self.acme_site.client()
        response, record = await client.register(eab)
        assert response.status_code == 201, record
        self.accounts.append(ModelAccount(client, token, creator, is_members=creator != ADMINISTRATOR))

    async def member_creates_command(self):
        member = self.rng.choice(self.members)
        browser = self.browsers[member]
        confirmation = await browser.get(f"host-add?certificate={TEAM}/{ISSUER}/{SERVER_CERTIFICATE['domain']}")
        page = await browser.submit(confirmation.form("host-add"))
        code = re.search(r"/install/([\w-]+)", page.text)[1]
        command_id = re.search(r"line=([0-9a-f]{32})", page.body)[1]
        self.commands.append(ModelCommand(command_id, code, member))

    async def enroll_host(self):
        command = self.rng.choice(self.usable_commands)
        body = {"code": command.code, "host": f"web{next(self.numbers)}"}
        response = await self.api.client.post("/api/v1/invitation/host", json=body)
        bearer = (await response.get_json())["token"]
        self.hosts.append(ModelHost(self.api.services.access.tokens.authenticate(bearer).id, bearer, command.creator))
        command.is_open = False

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
        response = await self.api.client.post("/api/v1/certificate", json=body, headers=bearer_headers(bearer))
        assert response.status_code in ({201} if is_allowed else {401, 403}), f"a new name for {description}"
        if not is_allowed:
            takeover = await self.api.client.put(
                "/api/v1/certificate", json=AGENT_CERTIFICATE, headers=bearer_headers(bearer)
            )
            assert takeover.status_code in {401, 403}, f"the agent's identity for {description}"

    async def request_protected_name(self, token):
        headers = bearer_headers(token.bearer)
        response = await self.api.client.post("/api/v1/certificate", json=PROTECTED_CERTIFICATE, headers=headers)
        assert response.status_code == (201 if self.is_approved else 403), f"the protected name for {token}"
        if self.is_approved:  # an owner keeps the names that it holds
            await self.administer("DELETE", f"/certificate/{ISSUER}/{PROTECTED_CERTIFICATE['domain']}?owner={TEAM}")

    async def check_downloads_of_administrator(self):
        for is_allowed in (True, False):
            configure_common(self.api.services, admin_key_downloads=is_allowed)
            path = f"/api/v1/certificates/key?owner={TEAM}"
            response = await self.api.client.post(path, json=SERVER_CERTIFICATE, headers=ADMIN)
            assert ("PRIVATE KEY" in await response.get_data(as_text=True)) == is_allowed, "an administrator's download"

    async def check_all_credentials(self):
        await self.check_downloads_of_administrator()
        for token in (*self.tokens, *self.hosts):
            path = f"/api/v1/certificate/{ISSUER}/{SERVER_CERTIFICATE['domain']}"
            response = await self.api.client.get(path, headers=bearer_headers(token.bearer))
            has_key = "PRIVATE KEY" in await response.get_data(as_text=True)
            assert has_key != token.is_revoked, f"a download with {token}"
        for browser in self.former_browsers:
            assert (await browser.get("certificates")).goes_to.startswith("login"), "a session of an offboarded user"
        for eab in self.former_eab_credentials[-2:]:
            response, _ = await self.acme_site.client().register(eab)
            assert response.status_code in {401, 403}, "EAB credentials from before an offboarding"
        for token in self.granted_tokens[:1]:
            await self.request_protected_name(token)
        for token in self.tokens:
            is_allowed = not token.is_revoked and (token.is_granted or self.team_is_granted)
            await self.try_token(token.bearer, is_allowed, token)
        for bearer in self.former_bearers[-2:]:
            await self.try_token(bearer, False, "a former secret")
        for account in self.accounts:
            token = account.token
            is_creator_gone = account.creator in self.locked | self.offboarded and token.holder != account.creator
            is_valid = not (token.is_revoked or account.has_ended or is_creator_gone)
            is_granted = self.team_is_granted or (token.is_granted and not account.is_members)
            response, _ = await account.client.order(self.make_new_name())
            expected = {201} if is_valid and is_granted else {400, 401, 403}
            assert response.status_code in expected, f"an order of {account.creator}'s account for {token}"
        for command in self.commands:
            response = await self.api.client.post("/api/v1/invitation/host", json={"code": command.code})
            assert response.status_code in ({200} if command in self.usable_commands else {403, 404, 409}), command


def get_account_id(account):
    return account.client.account.rpartition("/")[2]


def bearer_headers(bearer):
    return {"Authorization": f"Bearer {bearer}"}
