"""A model of the invited users, as a part of the credential model."""

from __future__ import annotations

import attrs

from tests.unit.server.web.access.helpers import copyable_texts
from tests.unit.server.web.browser import Browser

NAMES = ("kim", "lee")
WHOAMI_ROLES = {"administrator": "administrator", "viewer": "auditor"}


@attrs.frozen
class ModelUser:
    id: str
    role: str
    code: str = ""
    api_key: str = ""
    role_changes: int = 0
    account_ids: frozenset = attrs.field(default=frozenset(), eq=False)


@attrs.define
class ObtainedAccess:
    """A session and EAB credentials, which end with their user's key or role."""

    name: str
    user: ModelUser
    browser: Browser
    eab: dict


class UserModel:
    """Only the latest key of a current user works, with the current role. A link works once. A restore ends both."""

    token_ids = ()

    def __init__(self, site, rng):
        self.site = site
        self.rng = rng
        self.users = {}
        self.all_keys = []
        self.all_codes = []
        self.obtained = []

    async def prepare(self):
        body = {"username": "acme", "scope": ["create"], "domains": ["*.example.org"], "duration": "90d"}
        self.token_ids = [(await self.site.administer("POST", "/token", body))["id"]]
        await self.add(NAMES[0])

    def back_up(self):
        return dict(self.users)

    def restore(self, users):
        self.users = {name: attrs.evolve(user, code="", api_key="", role="viewer") for name, user in users.items()}

    async def take_step(self):
        name = self.rng.choice(NAMES)
        steps = [self.add]
        if name in self.users:
            steps = [self.reinvite, self.toggle_role, self.remove] + [self.accept] * 4 * bool(self.users[name].code)
        await self.rng.choice(steps)(name)
        user = self.users.get(name)
        if user and user.api_key and user.role == "administrator":
            await self.obtain_access(name, user)

    async def obtain_access(self, name, user):
        """Log in, and register an ACME account for the token of another administrator."""
        [token_id] = self.token_ids
        browser = Browser(self.site.api)
        await browser.log_in(user.api_key)
        form_token = (await browser.get("users")).form("logout").values["form_token"]
        page = await browser.post("acme-key", {"id": token_id, "form_token": form_token})
        path = f"/api/v1/token/{token_id}/acme-key"
        eab = await (await self.site.api.client.post(path, headers={"X-API-Key": user.api_key})).get_json()
        assert eab["hmac_key"] in copyable_texts(page)
        client = self.site.acme_site.client()
        response, record = await client.register(eab)
        assert response.status_code == 201, record
        self.users[name] = attrs.evolve(user, account_ids=user.account_ids | {client.account.rpartition("/")[2]})
        self.obtained.append(ObtainedAccess(name, user, browser, eab))

    async def add(self, name):
        role = self.rng.choice(list(WHOAMI_ROLES))
        self.note_invitation(name, role, await self.site.administer("POST", "/users", {"name": name, "role": role}))

    async def reinvite(self, name):
        user = self.users[name]
        self.note_invitation(name, user.role, await self.site.administer("POST", f"/users/{user.id}/reinvite"))
        self.users[name] = attrs.evolve(self.users[name], account_ids=user.account_ids)

    def note_invitation(self, name, role, invitation):
        code = invitation["link"].partition("code=")[2]
        self.all_codes.append(code)
        self.users[name] = ModelUser(invitation["user"]["id"], role, code)

    async def accept(self, name):
        response = await self.site.api.client.post("/api/v1/users/accept", json={"code": self.users[name].code})
        api_key = (await response.get_json())["api_key"]
        self.all_keys.append(api_key)
        self.users[name] = attrs.evolve(self.users[name], code="", api_key=api_key)

    async def toggle_role(self, name):
        user = self.users[name]
        [role] = WHOAMI_ROLES.keys() - {user.role}
        await self.site.administer("PUT", f"/users/{user.id}/role", {"role": role})
        self.users[name] = attrs.evolve(user, role=role, role_changes=user.role_changes + 1)

    async def remove(self, name):
        result = await self.site.administer("POST", "/users/offboard", {"api_key": name})
        assert set(result["ended"]) == self.users.pop(name).account_ids

    async def check(self):
        client = self.site.api.client
        for access in self.obtained[-2:]:
            if access.user != self.users.get(access.name):
                response, _ = await self.site.acme_site.client().register(access.eab)
                assert response.status_code in {401, 403}, "former EAB credentials of a user"
                if access.browser.api is self.site.api:  # otherwise, the node was replaced at a restore
                    assert (await access.browser.get("users")).goes_to.startswith("login"), "a former session"
        identities = {user.api_key: (name, WHOAMI_ROLES[user.role]) for name, user in self.users.items()}
        for api_key in self.all_keys:
            response = await client.get("/api/v1/whoami", headers={"X-API-Key": api_key})
            if api_key in identities:
                identity = await response.get_json()
                assert (identity["name"], identity["role"]) == identities[api_key]
            else:
                assert response.status_code in {401, 429}, "a former key of a user"
        for code in set(self.all_codes) - {user.code for user in self.users.values()}:
            response = await client.post("/api/v1/users/accept", json={"code": code})
            assert response.status_code == 401, "a former invitation link"
