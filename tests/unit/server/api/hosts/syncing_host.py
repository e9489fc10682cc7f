"""Sends the requests of an enrolled host that runs `sync`."""

from __future__ import annotations

import secrets
from contextlib import asynccontextmanager
from typing import Any

import attrs
from msgspec.structs import force_setattr

from acme_manager.domain.access.origin import CreatorRole, CredentialOrigin
from acme_manager.domain.access.sync_permission import SyncPermission
from acme_manager.domain.access.token import decode_bearer_token
from acme_manager.server.http01.name_challenge import ChallengeAnswer, Responder
from tests.unit.server.api.harness import Api, open_api
from tests.unit.server.api.hosts.migrating_host import MigratingHost, build_proposal, make_lookup, propose, read_json

WWW = "www.shop.example.com"
NEWS = "news.example.com"
PERMISSION = SyncPermission(issuer="test", granted_by=CredentialOrigin(role=CreatorRole.ADMINISTRATOR))


@asynccontextmanager
async def open_sync_api(*other_names: str, **options):
    async with open_api(lookup=make_lookup(WWW, NEWS, *other_names), **options) as api:
        yield api


@attrs.define
class Sync(MigratingHost):
    """A submitted sync, which continues like the migration of an install command. `code` is its ID."""

    status: dict[str, Any] = attrs.field(factory=dict)

    @property
    def id(self) -> str:
        return self.code

    async def undo(self, *keys) -> list[str]:
        """Report an undo, wait for its orders, and return the warnings."""
        status = await self.wait_for_orders(await self.report("undone", *keys))
        return status["warnings"]


@attrs.define
class SyncingHost:
    """`answered_names` are the names whose DNS records lead to this host."""

    api: Api
    name: str
    bearer: str
    answered_names: set[str] = attrs.field(factory=set)

    @classmethod
    async def enroll(cls, api, name, *names, permission=PERMISSION, **options) -> SyncingHost:
        """Migrate a host with one certificate. `options` are those of the install command."""
        migrating = await MigratingHost.create(api.client, names=[",".join(names)], **options)
        migrating.name = name
        await migrating.submit(propose(*names))
        await migrating.order(names[0])
        await migrating.fetch_token()
        await migrating.report("migrated", names[0])
        host = cls(api, name, migrating.bearer, set(names))
        await host.change_token(sync_permission=permission)
        return host

    @property
    def token(self):
        return self.api.harness.tokens.get_token(decode_bearer_token(self.bearer)[0])

    @property
    def certificates(self):
        """The certificates that the host can read, by primary name."""
        records = self.api.harness.state.certificates.records()
        return {certificate.domain: certificate for certificate in filter(self.token.read_access.covers, records)}

    def uid(self, primary_name: str) -> str:
        return self.certificates[primary_name].ref.uid

    def list_names(self) -> list[list[str]]:
        return sorted([str(name) for name in certificate.identifiers] for certificate in self.certificates.values())

    async def change_token(self, **fields) -> None:
        await self.api.harness.tokens.change_keeping_secret(self.token.id, lambda token: attrs.evolve(token, **fields))

    async def post(self, path, expect=200, **body):
        headers = {"Authorization": f"Bearer {self.bearer}"}
        return await read_json(await self.api.client.post(f"/api/v1{path}", json=body, headers=headers), expect)

    async def report(self) -> None:
        installed = [
            {"issuer": certificate.issuer, "domain": certificate.domain, "fingerprint": certificate.fingerprint}
            for certificate in self.certificates.values()
        ]
        await self.post("/certificate/report", 204, host=self.name, certificates=installed)

    async def verify(self, *names) -> None:
        async def probe(name, _address, _challenge):
            return ChallengeAnswer(Responder.HOST if name in self.answered_names else Responder.OTHER, "answered")

        force_setattr(self.api.harness.base.context, "probe_name_challenge", probe)
        token = (await self.post("/sync/challenge"))["token"]
        await self.post("/sync/verification", token=token, names=names)

    async def examine(self, *certificates, removed=(), **fields):
        return await self.post(
            "/sync/examination", proposal=build_proposal(certificates), removed_uids=removed, **fields
        )

    async def submit(self, *certificates, removed=(), uses_permission=True, expect=200, id="", **fields) -> Sync:
        sync = Sync(self.api.client, id or secrets.token_hex(16), name=self.name, bearer=self.bearer)
        sync.status = await self.post(
            "/sync",
            expect,
            id=sync.id,
            secret=sync.secret,
            host=self.name,
            proposal=build_proposal(certificates),
            removed_uids=removed,
            uses_permission=uses_permission,
            **fields,
        )
        return sync

    async def sync(self, *names, changed_uid="", is_confirmed=False, **decision) -> tuple[Sync, dict[str, Any]]:
        """Get one certificate as the agent does, with the permission or a confirmation. Also return its result."""
        await self.verify(*names)
        sync = await self.submit(propose(*names, changed_uid=changed_uid), uses_permission=not is_confirmed)
        if is_confirmed:
            await sync.decide("confirm", keys=[names[0]], **decision)
        result = (await sync.order(names[0]))[names[0]]
        assert (await sync.send("token"))["token"] == ""
        await sync.report("migrated" if result["order"] == "issued" else "not_migrated", names[0])
        return sync, result
