"""A node with one certificate, and each kind of place that can have a copy of the certificate."""

from __future__ import annotations

from contextlib import asynccontextmanager
from datetime import timedelta

import attrs
import pytest
from cryptography import x509

from acme_manager.common.config.model import NotificationReceiver
from acme_manager.domain.times import format_rfc3339
from tests.fakes.ca import MEMORY_ROOT
from tests.support.servers.mailbox import SECRET, mailbox
from tests.unit.server.acme_server.harness import open_acme_test_server
from tests.unit.server.acme_server.helpers import revoke
from tests.unit.server.api.harness import ADMIN, Api
from tests.unit.server.services.features.endpoints.monitoring import LOOPBACK_CONFIG, Monitor, SimulatedNetwork
from tests.unit.server.services.harness import MovableClock
from tests.unit.server.services.monitoring.notifications.harness import Ring, make_dispatcher

DOMAIN = "www.example.com"


class Site:
    def __init__(self, server, network, box):
        self.server = server
        self.services = server.harness.services
        self.api = Api(harness=server.harness, services=self.services, app=server.http.app)
        self.send = Monitor(self.api, network).send
        self.network = network
        self.box = box
        self.dispatcher = make_dispatcher(server.harness)
        self.token = self.api.token()
        self.name = "www"

    async def create(self, **settings):
        body = {"issuer": "test", "domain": DOMAIN, "name": self.name, **settings}
        await self.send("POST", "certificate?owner=alice", body, status=201)

    async def renew(self):
        self.wait(minutes=1)
        await self.send("POST", "certificate/renew?owner=alice", {"name": self.name})
        self.wait(minutes=1)

    def wait(self, **time):
        self.services.clock.at += timedelta(**time)

    @property
    def certificate(self):
        return self.server.harness.state.certificates.get(f"alice/{self.name}")

    @property
    def chain(self):
        """The last chain that the CA has issued."""
        issued = list(self.server.harness.ca.issued.values())[-1]
        return issued.chain

    async def download(self, status=200, **use):
        headers = {**self.token, "User-Agent": "acme-manager/1 (interactive)"}
        return await self.send("POST", "certificates/key", {"name": self.name, **use}, headers=headers, status=status)

    async def fetch(self, address="192.0.2.1", program="curl/8", token=None, path=""):
        headers = {**(token or self.token), "User-Agent": program, "X-Forwarded-For": address}
        await self.send("GET", path or f"certificate/{self.name}", headers=headers)
        await self.services.activity.fetches.flush()

    async def forget(self, place, status=204):
        body = {"name": self.name, "place": place}
        await self.send("POST", "certificate/forget-copy?owner=alice", body, status=status)

    async def read_details(self):
        return await self.send("GET", f"certificates/details?owner=alice&name={self.name}")

    async def list_places(self):
        return {place["place"]: place["display_status"]["label"] for place in (await self.read_details())["places"]}

    async def notify(self):
        """Return the texts of the notifications of the next half hour."""
        count = len(self.box.posts)
        for _ in range(3):
            await self.dispatcher.send_due_notifications()
            self.wait(minutes=16)
        return self.box.post_bodies[count:]


@asynccontextmanager
async def open_site(**options):
    network = SimulatedNetwork()
    clock = MovableClock()
    with pytest.MonkeyPatch.context() as patch:
        network.install(patch)
        patch.setattr(
            "acme_manager.server.services.features.endpoints.trust.read_system_roots", lambda: [MEMORY_ROOT.certificate]
        )
        async with mailbox() as box:
            receiver = NotificationReceiver(name="hook", to=box.hook, signing_secret=SECRET)
            common = attrs.evolve(LOOPBACK_CONFIG, notifications=(receiver,))
            async with open_acme_test_server(
                **{"common": common, "clock": clock, "cluster": Ring(), **options}
            ) as server:
                server.harness.ca.now = clock.now
                yield Site(server, network, box)


class Place:
    """Two installations of one kind. `leaves` has the certificate that each installation really has."""

    def __init__(self, site):
        self.site = site
        self.leaves = {}

    async def create(self):
        await self.site.create()

    async def renew(self):
        await self.site.renew()

    async def install(self, number):
        await self.deliver(number)
        self.leaves[number] = x509.load_pem_x509_certificate(self.site.chain.encode())

    async def deliver(self, number):
        """Get the current version."""

    async def show_activity(self):
        """Do what the place does periodically."""

    async def revoke(self):
        await self.renew()
        response = await self.site.api.client.post(
            "/api/v1/certificate/revoke-earlier?owner=alice", json={"name": self.site.name}, headers=ADMIN
        )
        assert response.status_code < 300


class Host(Place):
    """An agent that installs each version, and a service that may miss the reload."""

    def describe(self, leaf):
        serial = f"{leaf.serial_number:x}"
        current = self.site.certificate
        is_current = leaf.serial_number == int(current.serial, 16)
        served = {"ok": is_current, "serial": serial, "not_after": format_rfc3339(leaf.not_valid_after_utc)}
        return {"name": current.name, "serial": current.serial, "fingerprint": current.fingerprint, "served": served}

    async def report(self, number, certificates):
        body = {"host": f"host-{number}", "certificates": certificates}
        response = await self.site.api.client.post("/api/v1/certificate/report", json=body, headers=self.site.token)
        assert response.status_code < 300

    async def show_activity(self):
        for number, leaf in self.leaves.items():
            await self.report(number, [self.describe(leaf)])

    async def remove(self):
        for number in self.leaves:
            await self.report(number, [])


class Destination(Host):
    """A device to which the delivery can fail, so that not even its files are current."""

    def describe(self, leaf):
        installed = super().describe(leaf) | {"check": "nas:443"}
        if not installed["served"]["ok"]:
            installed |= {"serial": installed["served"]["serial"], "fingerprint": "ab"}
        return installed


class Endpoint(Place):
    """One name with two addresses."""

    async def create(self):
        await super().create()
        await self.deliver(1)
        self.endpoint = await self.site.send("POST", "endpoints", {"owner": "alice", "address": DOMAIN}, status=201)

    async def deliver(self, number):
        self.site.network.servers[f"127.0.0.{number}"] = self.site.chain

    async def show_activity(self):
        await self.site.services.features.endpoints.checker.check_due_endpoints()

    async def remove(self):
        await self.site.send("DELETE", f"endpoints/{self.endpoint['id']}", status=204)


class Person(Place):
    async def deliver(self, number):
        await self.site.download(place=f"IIS {number}")

    async def remove(self):
        for place in await self.site.list_places():
            await self.site.forget(place)


class Script(Person):
    async def deliver(self, number):
        await self.site.fetch(f"192.0.2.{number}")


class AcmeClient(Place):
    """A client with two certificates. Only the second certificate is examined, so "partly broken" drops that one."""

    async def create(self):
        self.client = await self.site.server.registered(duration="2y")

    async def renew(self):
        """The server renews nothing."""

    async def install(self, number):
        _, self.chain = await self.client.certificate(DOMAIN if number == 2 else "other.example.com")
        if number == 2:
            self.leaves[number] = x509.load_pem_x509_certificate(self.chain.encode())
            records = self.site.server.harness.state.certificates.records()
            self.site.name = next(record.name for record in records if record.domain == DOMAIN)

    async def revoke(self):
        assert await revoke(self.client, self.chain) == (200, "")

    async def remove(self):
        await self.install(1)

    async def show_activity(self):
        await self.site.server.acme.clean_up_expired_records()
