"""A model of the invited users, as a part of the credential model."""

from __future__ import annotations

import attrs

NAMES = ("kim", "lee")
WHOAMI_ROLES = {"administrator": "administrator", "viewer": "auditor"}


@attrs.frozen
class ModelUser:
    id: str
    role: str
    code: str = ""
    api_key: str = ""


class UserModel:
    """Only the latest key of a current user works, with the current role. A link works once. A restore ends both."""

    token_ids = ()

    def __init__(self, site, rng):
        self.site = site
        self.rng = rng
        self.users = {}
        self.all_keys = []
        self.all_codes = []

    async def prepare(self):
        await self.add(NAMES[0])

    def back_up(self):
        return dict(self.users)

    def restore(self, users):
        self.users = {name: attrs.evolve(user, code="", api_key="") for name, user in users.items()}

    async def take_step(self):
        name = self.rng.choice(NAMES)
        steps = [self.add]
        if name in self.users:
            steps = [self.reinvite, self.toggle_role, self.remove] + [self.accept] * 4 * bool(self.users[name].code)
        await self.rng.choice(steps)(name)

    async def add(self, name):
        role = self.rng.choice(list(WHOAMI_ROLES))
        self.note_invitation(name, role, await self.site.administer("POST", "/users", {"name": name, "role": role}))

    async def reinvite(self, name):
        user = self.users[name]
        self.note_invitation(name, user.role, await self.site.administer("POST", f"/users/{user.id}/reinvite"))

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
        self.users[name] = attrs.evolve(user, role=role)

    async def remove(self, name):
        await self.site.administer("POST", "/users/offboard", {"api_key": name})
        del self.users[name]

    async def check(self):
        client = self.site.api.client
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
