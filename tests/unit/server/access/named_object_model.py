"""A model of what belongs to a team, an issuer and DNS credentials while their names pass to successors."""

from __future__ import annotations

import copy
import itertools

import attrs

from acme_manager.domain.refs import ObjectKind
from tests.fakes.storage import MemoryStorage
from tests.unit.server.access.credential_model import STORAGE_PREFIXES, bearer_headers
from tests.unit.server.api.issuers.issuer_settings import CA, DNS, send
from tests.unit.server.services.backup.helpers import create_backup_bytes, restore
from tests.unit.server.services.harness import FixedClock

RESTRICTED_CA = CA | {"restricted": True}
PROTECTED_NAME = "pay.example.com"
APPROVER = {"protected_names": [PROTECTED_NAME]}
NAMES = {ObjectKind.ISSUER: "ca", ObjectKind.TEAM: "security", ObjectKind.DNS_CREDENTIALS: "zone"}


@attrs.define
class Expected:
    """`grants` has the IDs of the tokens, and the name of the team, to which the current issuer is granted."""

    tokens: dict = attrs.field(factory=dict)  # bearer values by ID
    grants: set = attrs.field(factory=set)
    issuer_has_approval: bool = False
    team_has_approved: bool = False
    uids: dict = attrs.field(factory=dict)  # by kind; a recreated object has no entry until the next check


class NamedObjectSite:
    """The server, changed only through its API, and the model beside it."""

    def __init__(self, rng):
        self.rng = rng
        self.storage = MemoryStorage(FixedClock())
        self.expected = Expected()
        self.seen_uids = set()
        self.numbers = itertools.count()

    async def prepare(self):
        await send(self.api, "PUT /issuers/ca", 201, RESTRICTED_CA)
        await send(self.api, "PUT /dns/credentials/zone", 201, DNS | {"zones": ["other.example"]})
        await send(self.api, "PUT /team/security", 204, APPROVER)
        await self.create_token("security")
        self.team_bearer = (await self.create_token("shop"))["token"]
        await self.grant_to_team()
        await self.approve()

    def list_steps(self):
        return [
            *(self.recreate_issuer, self.recreate_team, self.recreate_dns_credentials, self.inherit_issuer),
            *(self.grant_to_team, self.approve, self.edit_everything),
        ]

    async def create_token(self, owner, **fields):
        return await send(self.api, "POST /token", 201, {"username": owner, "scope": ["create"], **fields})

    async def request(self, bearer, name):
        body = {"issuer": "ca", "domain": name}
        response = await self.api.client.post("/api/v1/certificate", json=body, headers=bearer_headers(bearer))
        assert response.status_code in {201, 403}, await response.get_data()
        return response.status_code == 201

    async def back_up(self):
        self.backup = (await create_backup_bytes(self.storage, STORAGE_PREFIXES), copy.deepcopy(self.expected))

    async def restore(self):
        content, self.expected = self.backup
        self.storage = MemoryStorage(FixedClock())
        await restore(content, self.storage, STORAGE_PREFIXES)

    # --- steps

    async def grant_to_team(self):
        for issuers in (["test"], ["test", "ca"]):
            await send(self.api, "PUT /team/shop", 204, {"issuers": issuers})
        self.expected.grants.add("shop")

    async def approve(self):
        expected = self.expected
        token = await self.create_token("blog", issuers=["ca"])
        expected.tokens[token["id"]] = token["token"]
        expected.grants.add(token["id"])
        if not (expected.issuer_has_approval and expected.team_has_approved):
            assert not await self.request(token["token"], PROTECTED_NAME), "an approval for a predecessor"
            [request] = await send(self.api, "GET /approvals", 200)
            await send(self.api, f"POST /approvals/{request['id']}/approve", 200, {})
        expected.issuer_has_approval = True
        expected.team_has_approved = True

    async def edit_everything(self):
        text = f"edit {next(self.numbers)}"
        await send(self.api, "PUT /issuers/ca", 200, RESTRICTED_CA | {"description": text})
        await send(self.api, "PUT /dns/credentials/zone", 200, DNS | {"zones": ["edited.example"]})
        for team in ("shop", "security"):
            await send(self.api, f"PUT /team/{team}", 204, {"contact": text})
        for token_id in self.expected.tokens:
            await send(self.api, "PUT /token", 200, {"id": token_id, "purpose": text, "keep_secret": True})
            self.expected.tokens[token_id] = (await send(self.api, f"POST /token/{token_id}/rotate", 200))["token"]

    async def recreate_issuer(self):
        await send(self.api, "DELETE /issuers/ca?force=true", 204)
        await send(self.api, "PUT /issuers/ca", 201, RESTRICTED_CA)
        self.expected.grants.clear()
        self.expected.issuer_has_approval = False
        del self.expected.uids[ObjectKind.ISSUER]

    async def inherit_issuer(self):
        await send(self.api, "POST /issuers/ca/inherit", 204)
        self.expected.grants = {"shop", *self.expected.tokens}
        self.expected.issuer_has_approval = True

    async def recreate_team(self):
        await send(self.api, "DELETE /team/security", 204)
        strangers = APPROVER | {"groups": [f"group-{next(self.numbers)}"]}
        await send(self.api, "PUT /team/security", 409, strangers)
        self.expected.team_has_approved = self.rng.random() < 0.5
        if self.expected.team_has_approved:
            await send(self.api, "PUT /team/security?inherit=true", 204, strangers)
        await send(self.api, "PUT /team/security", 204, APPROVER)
        del self.expected.uids[ObjectKind.TEAM]

    async def recreate_dns_credentials(self):
        await send(self.api, "DELETE /dns/credentials/zone?force=true", 204)
        await send(self.api, "PUT /dns/credentials/zone", 201, DNS | {"zones": ["other.example"]})
        del self.expected.uids[ObjectKind.DNS_CREDENTIALS]

    async def check(self):
        expected = self.expected
        for grantee, bearer in {"shop": self.team_bearer, **expected.tokens}.items():
            is_issued = await self.request(bearer, f"n{next(self.numbers)}.example.com")
            assert is_issued == (grantee in expected.grants), f"a new name for {grantee}"
        is_approved = expected.issuer_has_approval and expected.team_has_approved
        statuses = [request["status"] for request in await send(self.api, "GET /approvals", 200)]
        assert statuses == (["approved"] if is_approved else []), "the approval"
        for kind, name in NAMES.items():
            uid = self.api.services.access.identities.get_ref(kind, name).uid
            assert uid == expected.uids[kind] if kind in expected.uids else uid not in self.seen_uids, kind
            expected.uids[kind] = uid
            self.seen_uids.add(uid)
