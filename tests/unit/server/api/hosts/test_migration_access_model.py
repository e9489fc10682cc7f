"""Compares the keys that a host can read with a model, during random migrations and changes of their certificates."""

from __future__ import annotations

import random

import attrs
import pytest

from acme_manager.domain.audit.entries import SYSTEM_ACTOR
from acme_manager.domain.hosts.sharing import is_shareable
from acme_manager.server.services.access.install_commands import InstallCommandCreator
from tests.support.seeds import split_seeds
from tests.unit.server.api.harness import Api, open_api
from tests.unit.server.api.hosts.enrollment import HOST
from tests.unit.server.api.hosts.migrating_host import BLOG, SHOP, MigratingHost, make_lookup, rename, start_confirmed
from tests.unit.server.services.harness import ALICE, certificate_params

STEPS = 50


@attrs.frozen
class Need:
    """A command's need for the certificate with a UID."""

    command: str
    uid: str


@attrs.define
class Model:
    """The host may read exactly the certificates that a command needs. `needs` is in chronological order."""

    needs: list[Need] = attrs.field(factory=list)
    orderer_by_uid: dict[str, str] = attrs.field(factory=dict)  # of all certificates; empty if a person has ordered

    @property
    def readable_uids(self):
        return {need.uid for need in self.needs}

    def grant(self, command, uid):
        if Need(command, uid) not in self.needs:
            self.needs.append(Need(command, uid))

    def release(self, uid):
        self.needs = [need for need in self.needs if need.uid != uid]

    def replace(self, uid, new_uid):
        del self.orderer_by_uid[uid]
        self.orderer_by_uid[new_uid] = ""
        self.needs = [Need(need.command, new_uid) if need.uid == uid else need for need in self.needs]

    def abandon(self, command, issued_uid, *, is_undone):
        """End a command's needs, and for an undo the later needs of the same certificates."""
        undone_uids = set()
        remaining = []
        for need in self.needs:
            if need.command == command and is_undone:
                undone_uids.add(need.uid)
            if need.command != command and need.uid not in undone_uids:
                remaining.append(need)
        self.needs = remaining
        if self.orderer_by_uid.get(issued_uid) == command and issued_uid not in self.readable_uids:
            del self.orderer_by_uid[issued_uid]


@attrs.define
class Run:
    """A migration of one certificate, as its host remembers it."""

    host: MigratingHost
    name: str
    uid: str = ""
    state: str = "pending"


@attrs.define
class Scenario:
    """Applies each step to the server and to the model. A step without a suitable object does nothing."""

    api: Api
    generator: random.Random
    has_server_keys: bool
    model: Model = attrs.field(factory=Model)
    runs: list[Run] = attrs.field(factory=list)
    bearer: str = ""
    renames: int = 0

    async def enroll(self):
        """Migrate a certificate that no other step changes, so that the host always has a token."""
        await self._order(Run(await start_confirmed(self.api, SHOP), SHOP))

    async def confirm(self):
        run = Run(await start_confirmed(self.api, BLOG, bearer=self.bearer, server_keys=self.has_server_keys), BLOG)
        self.runs.append(run)
        await self._order(run)

    async def retry(self):
        for run in self._pick_run("pending", "not_migrated"):
            await self._order(run)

    async def succeed(self):
        for run in self._pick_run("pending"):
            await self._report(run, "migrated")

    async def fail(self):
        for run in self._pick_run("pending"):
            await self._report(run, "not_migrated")

    async def undo(self):
        for run in self._pick_run("pending", "migrated"):
            await self._report(run, "undone")

    async def rename(self):
        for certificate in self._pick_certificate():
            self.renames += 1
            await rename(self.api, certificate.key, f"alice/renamed-{self.renames}")

    async def recreate(self):
        for certificate in self._pick_certificate():
            await self.api.harness.removal.delete(certificate.id, revoke=False, actor=SYSTEM_ACTOR)
            await self.api.harness.certificates.request(ALICE, certificate_params(domain=BLOG, name=certificate.name))
            self.model.replace(certificate.ref.uid, self.api.harness.state.certificates.get(certificate.key).ref.uid)

    async def run_install_command(self):
        for certificate in filter(is_shareable, self._pick_certificate()):
            enrollment = self.api.services.hosts.enrollment
            code, _ = await enrollment.create_enrollment_code(certificate, InstallCommandCreator(actor="API key"))
            body = {"code": code.text, "host": self._host.name}
            assert (await self.api.client.post(HOST, json=body, headers=self._host.headers)).status_code == 200
            self.model.grant("install command", certificate.ref.uid)

    async def remove_service(self):
        for certificate in self._pick_certificate():
            await self._host.release(certificate.ref.uid)
            self.model.release(certificate.ref.uid)

    async def list_readable_uids(self):
        response = await self.api.client.get("/api/v1/certificate/metadata", headers=self._host.headers)
        return {certificate["uid"] for certificate in await response.get_json()}

    @property
    def _host(self):
        return MigratingHost(self.api.client, "", bearer=self.bearer)

    def _pick_run(self, *states):
        runs = [run for run in self.runs if run.state in states]
        return self.generator.sample(runs, min(len(runs), 1))

    def _pick_certificate(self):
        records = self.api.harness.state.certificates.records()
        certificates = [certificate for certificate in records if certificate.domain == BLOG]
        return self.generator.sample(certificates, min(len(certificates), 1))

    async def _order(self, run):
        selected = (await run.host.order(run.name))[run.name]
        if selected["order"] != "issued":
            await self._report(run, "not_migrated")
            return
        await run.host.fetch_token()
        self.bearer = run.host.bearer
        run.uid = selected["uid"]
        run.state = "pending"
        self.model.orderer_by_uid.setdefault(run.uid, run.host.id)
        self.model.grant(run.host.id, run.uid)

    async def _report(self, run, outcome):
        await run.host.report(outcome, run.name)
        run.state = outcome
        if outcome != "migrated":
            self.model.abandon(run.host.id, run.uid, is_undone=outcome == "undone")


WEIGHTS = {
    Scenario.confirm: 3,
    Scenario.retry: 3,
    Scenario.succeed: 1,
    Scenario.fail: 4,
    Scenario.undo: 3,
    Scenario.rename: 2,
    Scenario.recreate: 1,
    Scenario.run_install_command: 1,
    Scenario.remove_service: 2,
}


@pytest.mark.exhaustive
@pytest.mark.parametrize("seed", split_seeds(range(60), in_ci=3))
async def test_host_reads_exactly_the_certificates_that_a_command_needs(seed):
    async with open_api(lookup=make_lookup()) as api:
        scenario = Scenario(api, random.Random(seed), has_server_keys=seed % 2 == 1)
        await scenario.enroll()
        history = []
        for step in scenario.generator.choices(list(WEIGHTS), list(WEIGHTS.values()), k=STEPS):
            history.append(step.__name__)
            await step(scenario)
            assert await scenario.list_readable_uids() == scenario.model.readable_uids, history
            stored_uids = {certificate.ref.uid for certificate in api.harness.state.certificates.records()}
            assert stored_uids == scenario.model.orderer_by_uid.keys(), history
