"""Enrolls hosts that may get certificates without a confirmation, and reads their permission."""

from __future__ import annotations

import random
from contextlib import asynccontextmanager

import attrs

from tests.unit.server.access.credential_model import ISSUER, TEAM, Site
from tests.unit.server.acme_server.harness import open_acme_test_server
from tests.unit.server.api.audit.helpers import audited
from tests.unit.server.api.hosts.migrating_host import (
    SHOP,
    MigratingHost,
    configure_issuers,
    make_lookup,
    propose,
)
from tests.unit.server.services.harness import MovableClock


def get_permission(api, bearer):
    return api.services.access.tokens.authenticate(bearer).sync_permission


def get_acting_token(api, bearer):
    return api.services.hosts.sync_permissions.get_acting_token(api.services.access.tokens.authenticate(bearer))


async def report(api, bearer, name="web-7"):
    headers = {"Authorization": f"Bearer {bearer}"}
    response = await api.client.post("/api/v1/certificate/report", json={"host": name}, headers=headers)
    assert response.status_code == 204


async def migrate(host, name=SHOP):
    await host.submit(propose(name))
    await host.order(name)
    await host.fetch_token()
    return host


@asynccontextmanager
async def open_team():
    site = Site(random.Random(0))
    async with open_acme_test_server(storage=site.storage, clock=MovableClock()) as acme_site:
        await site.connect(acme_site)
        site.api.services.dns_solvers.lookup = make_lookup()
        async with audited(site.api):
            await site.prepare()
            issuers = site.api.services.settings.issuers
            configure_issuers(site.api, {**issuers, ISSUER: attrs.evolve(issuers[ISSUER], restricted=False)})
            host = await migrate(await MigratingHost.create(site.api.client, owner=TEAM, issuer=ISSUER, names=[SHOP]))
            await report(site.api, host.bearer)
            ann = site.browsers["ann"]
            await ann.submit((await ann.get(f"host?owner={TEAM}&host=web-7")).form("host-sync-permission"))
            yield site, host
