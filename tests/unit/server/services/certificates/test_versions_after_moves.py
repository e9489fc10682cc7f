"""Earlier versions stay revocable, and are listed in order, after a certificate changes its storage path."""

import random

import attrs
import pytest
import trio

from acme_manager.domain.certificates.certificate import CertificateId
from acme_manager.server.services.revocation import revocation
from tests.unit.server.api.harness import ADMIN, open_api
from tests.unit.server.services.harness import ALICE, certificate_params
from tests.unit.server.services.orders.fallback_ca import second_ca


class Scenario:
    """One certificate, and every version that the CAs have issued for the certificate."""

    def __init__(self, api, other_ca, seed):
        self.api = api
        self.cas = (api.harness.ca, other_ca)
        self.random = random.Random(seed)
        self.id = CertificateId("alice", name="a")
        self.issued = set()

    async def send(self, method, path, **body):
        response = await self.api.client.open(f"/api/v1/{path}", method=method, json=body, headers=ADMIN)
        assert response.status_code < 300, await response.get_data()

    async def record_current(self):
        stored = await self.api.services.certificate_moves.store.read(self.id)
        self.issued.add(stored.cert)
        return stored.cert

    def list_valid_at_cas(self):
        return {cert for cert in self.issued if not any(ca.has_revoked(cert) for ca in self.cas)}

    def choose_other_name(self):
        return self.random.choice([name for name in "abc" if name != self.id.name])

    async def renew(self):
        await self.api.services.certificates.actions.renew(self.id, "it is due")

    async def rename(self):
        name = self.choose_other_name()
        await self.send("POST", "certificate/rename", id=self.id.key, new_id=f"alice/{name}")
        self.id = CertificateId("alice", name=name)

    async def move(self):
        params = certificate_params(
            name=self.id.name, issuer=self.random.choice(["test", "second"]), reuse_key=self.random.random() < 0.5
        )
        await self.api.harness.certificates.update(ALICE, params)

    async def restore(self):
        name = self.random.choice("abc")
        new_name = {} if name == self.id.name else {"new_name": name}
        await self.send("DELETE", f"certificate/{self.id.name}?owner=alice")
        await self.send("POST", "certificate/restore?owner=alice", name=self.id.name, **new_name)
        self.id = CertificateId("alice", name=name)

    async def replace_key(self):
        await self.send("POST", "certificate/replace-key", owner="alice", name=self.id.name, reason="keyCompromise")
        await self.renew()
        await self.api.settle()
        current = await self.record_current()
        assert self.list_valid_at_cas() == {current}


@pytest.mark.exhaustive
@pytest.mark.parametrize("has_old_copies", [False, True])
@pytest.mark.parametrize("seed", [0, 1, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(2, 4))])
async def test_random_sequence_agrees_with_the_cas(seed, has_old_copies, monkeypatch, autojump_clock):
    if has_old_copies:  # earlier releases kept the version number of the former path
        relocate = revocation._relocate
        monkeypatch.setattr(
            revocation,
            "_relocate",
            lambda version, *target: attrs.evolve(relocate(version, *target), info=version.info),
        )
    other_ca = second_ca()
    async with open_api(fallback={"second": other_ca}) as api:
        scenario = Scenario(api, other_ca, seed)
        await api.harness.certificates.request(ALICE, certificate_params(name="a", reuse_key=seed % 2 == 0))
        await scenario.record_current()
        steps = ["renew", "renew", "renew", "rename", "replace_key"]
        steps += scenario.random.choices(["renew", "rename", "move", "restore", "replace_key"], [4, 2, 2, 2, 1], k=14)
        for step in steps:
            await trio.sleep(2)
            await getattr(scenario, step)()
            await scenario.record_current()
            versions = await api.services.certificates.actions.list_versions(scenario.id)
            numbers = [version.version for version in versions if version.version]
            assert numbers == sorted(set(numbers), reverse=True), step
            valid_serials = {version.serial for version in versions if version.valid}
            assert len(valid_serials) == len(scenario.list_valid_at_cas()), step
        await scenario.send("DELETE", f"certificate/{scenario.id.name}?owner=alice&revoke=true")
        assert not scenario.list_valid_at_cas()
