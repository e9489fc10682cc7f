"""Hosts send random syncs for their own and for foreign names and certificates, and the test checks who has what."""

from __future__ import annotations

import random

import attrs
import pytest

from tests.support.seeds import split_seeds
from tests.unit.server.api.hosts.migrating_host import propose
from tests.unit.server.api.hosts.syncing_host import Sync, SyncingHost, open_sync_api

STEPS = 30
SHARED = "shared.example.com"
NAMES_BY_HOST = {host: [f"{host}-{number}.example.com" for number in range(3)] for host in ("ann", "bob")}
ALL_NAMES = [SHARED, *(name for names in NAMES_BY_HOST.values() for name in names)]


@attrs.define
class Scenario:
    """Two hosts share one certificate, whose name leads to the host for which the certificate was ordered.

    One host holds the keys of its other certificates, and the other host gets its keys from the server.
    """

    generator: random.Random
    hosts: list[SyncingHost]
    uids: list[str]  # of all certificates that have existed
    submitted: list[tuple[SyncingHost, Sync, str]] = attrs.field(factory=list)

    def choose_names(self, host):
        candidates = self.generator.choice([ALL_NAMES, NAMES_BY_HOST[host.name]])
        return self.generator.sample(candidates, self.generator.randint(1, 2))

    def choose_uid(self, host):
        own_uids = [certificate.ref.uid for certificate in list_readable(host)]
        return self.generator.choice(self.generator.choice([self.uids, own_uids or self.uids]))

    async def add(self, host):
        await self._order(host, self.choose_names(host), "")

    async def change(self, host):
        uid = self.choose_uid(host)
        names = self.choose_names(host)
        if any(certificate.ref.uid == uid for certificate in list_readable(host)):
            await self._order(host, names, uid)
        else:
            await host.submit(propose(*names, changed_uid=uid), expect=409)

    async def _order(self, host, names, uid):
        for verifying_host in self.generator.sample(self.hosts, len(self.hosts)):
            await verifying_host.verify(*names)
        sync = await host.submit(propose(*names, changed_uid=uid))
        await sync.order(names[0])
        await sync.send("token")
        self.submitted.append((host, sync, names[0]))

    async def remove(self, host):
        uid = self.choose_uid(host)
        self.submitted.append((host, await host.submit(removed=[uid]), f"removed:{uid}"))

    async def undo(self, host):
        own = [(sync, key) for sender, sync, key in self.submitted if sender is host]
        if own:
            sync, key = self.generator.choice(own)
            await sync.undo(key)


@pytest.mark.parametrize("seed", split_seeds(range(40), in_ci=2))
async def test_permission_reaches_no_name_key_or_certificate_of_another_host(seed):
    async with open_sync_api(*ALL_NAMES) as api:
        hosts = [await SyncingHost.enroll(api, name, SHARED, server_keys=True) for name in NAMES_BY_HOST]
        await hosts[seed % 2].change_token(uses_server_keys=False)
        shared = hosts[0].certificates[SHARED]
        for host in hosts:
            host.answered_names = set(NAMES_BY_HOST[host.name])
        hosts[0].answered_names.add(SHARED)
        generator = random.Random(seed)
        scenario = Scenario(generator, hosts, [shared.ref.uid])
        history = []
        for step in generator.choices([Scenario.add, Scenario.change, Scenario.remove, Scenario.undo], k=STEPS):
            actor, other = generator.sample(hosts, 2)
            history.append(f"{actor.name}: {step.__name__}")
            of_other = list_readable(other)
            await step(scenario, actor)
            assert list_readable(other) == of_other, history
            for certificate in list_readable(actor):
                if certificate.serial != shared.serial:
                    assert set(map(str, certificate.identifiers)) <= actor.answered_names, history
                    assert certificate not in of_other, history
                if certificate.ref.uid not in scenario.uids:
                    scenario.uids.append(certificate.ref.uid)


def list_readable(host):
    return list(filter(host.token.read_access.covers, host.api.harness.state.certificates.records()))
