"""A shared certificate whose names leave and return, at a CA that validates each name."""

from __future__ import annotations

from contextlib import asynccontextmanager
from datetime import timedelta

import attrs
import trio
import trio.testing
from cryptography import x509
from msgspec.structs import replace

from acme_manager.common.errors import AcmeProblemDocument, DomainValidationFailed
from acme_manager.domain.orders.order import AcmeStatus
from acme_manager.domain.renewal.plan import get_validity_period
from tests.fakes.ca import MemoryCa
from tests.unit.server.services.harness import ALICE, MovableClock, certificate_params
from tests.unit.server.services.monitoring.alerts.receivers import compute_notified_alerts
from tests.unit.server.services.renewal.tested_world import HOST, STRANGER, World, open_empty_world

NAMES = tuple(f"{label}.example.com" for label in ("a-club", "b-club", "c-club"))
CERTIFICATE_KEY = f"alice/test/{NAMES[0]}"
MINUTE = timedelta(minutes=1)


class ValidatingCa(MemoryCa):
    """Rejects the `gone` names, and those that it `dislikes` although they work. With `outage`, every order fails."""

    def __init__(self, clock):
        super().__init__()
        self.now = clock.now
        self.said = replace(self.said, renewal_info=False)
        self.gone = set()
        self.dislikes = set()
        self.outage = None
        self.reports_only_first = False
        self.rejections = []  # the time and the name

    async def place_order(self, request, deadline):
        if self.outage is not None:
            raise self.outage()
        return await super().place_order(request, deadline)

    async def answer_challenges(self, order, challenges, deadline):
        names = [str(challenge.identifier) for challenge in challenges]
        failed_names = [name for name in names if name in self.gone | self.dislikes]
        self.rejections += [(self.now(), name) for name in failed_names]
        if not failed_names:
            return replace(order, status=AcmeStatus.READY)
        problems = tuple(
            AcmeProblemDocument("urn:ietf:params:acme:error:unauthorized", "404", identifier=name)
            for name in (failed_names[:1] if self.reports_only_first else failed_names)
        )
        problem = AcmeProblemDocument("urn:ietf:params:acme:error:compound", subproblems=problems)
        raise DomainValidationFailed(f"the CA can't validate {problem}", problem)


@attrs.frozen
class Hosting:
    world: World
    ca: ValidatingCa
    key: str = CERTIFICATE_KEY

    @property
    def services(self):
        return self.world.api.services

    @property
    def now(self):
        return self.world.clock.now()

    @property
    def certificate(self):
        return self.world.api.harness.state.certificates.get(self.key)

    @property
    def expires_at(self):
        return get_validity_period(self.certificate).end

    async def read_leaf(self):
        stored, _ = await self.services.orders.store.read_version(self.certificate.id)
        return x509.load_pem_x509_certificate(stored.cert.encode())

    async def read_names(self):
        """Return the names in the stored leaf itself."""
        extension = (await self.read_leaf()).extensions.get_extension_for_class(x509.SubjectAlternativeName)
        return set(extension.value.get_values_for_type(x509.DNSName))

    def move_away(self, *names):
        self.ca.gone.update(names)
        self.world.dns.records_of.update({f"{name} A": [STRANGER] for name in names})

    def move_here(self, *names):
        self.ca.gone.difference_update(names)
        self.world.dns.records_of.update({f"{name} A": [HOST] for name in names})

    async def update(self, *names, **options):
        params = certificate_params(domain=NAMES[0], san=",".join(names), **options)
        return await self.world.api.harness.certificates.update(ALICE, params, allow_in_use=True)

    async def step(self, longest):
        """Move the clock to the next planned attempt, but at most by `longest`, and run the leader's workers once.

        Each step is a new term of the renewal loop, which therefore keeps nothing in memory.
        """
        due = self.services.renewal.plans.plan_renewal(self.certificate, self.now).due
        self.world.clock.at += min(longest, max(due - self.now, MINUTE))
        await self.services.renewal_tester.test_due_certificates()
        scheduler = self.services.renewal.scheduler
        async with scheduler.leadership_term():
            await scheduler.run_once()
            with trio.fail_after(60):
                while scheduler._in_progress:
                    await trio.testing.wait_all_tasks_blocked()
        await self.services.name_returns.order_returning_names()

    async def run_until(self, end, longest=timedelta(days=1)):
        while self.now < end:
            await self.step(min(longest, end - self.now))

    async def list_alerts(self):
        """Return the notified alerts about the certificate."""
        alerts = await compute_notified_alerts(self.services.monitoring.alerts.collector, None)
        return [alert for alert in alerts.values() if "-club" in f"{alert.title} {alert.detail}"]


@asynccontextmanager
async def open_empty_hosting(clock=None, **options):
    """Run a node at which all names work, and that has only the certificates of its storage."""
    clock = clock or MovableClock()
    ca = ValidatingCa(clock)
    async with open_empty_world(clock, ca=ca, **options) as world:
        hosting = Hosting(world, ca)
        hosting.move_here(*NAMES)
        yield hosting


@asynccontextmanager
async def open_hosting(lifetime=timedelta(days=90), **options):
    async with open_empty_hosting(**options) as hosting:
        hosting.ca.lifetime = lifetime
        params = certificate_params(domain=NAMES[0], san=",".join(NAMES[1:]))
        await hosting.world.api.harness.certificates.request(ALICE, params)
        await hosting.step(60 * MINUTE)
        yield hosting
