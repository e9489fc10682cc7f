"""A leader is killed before and after each of its requests to storage and the CA. Its successor finishes the work.

The node is the real one, in memory, with virtual time. Its last request may or may not have taken effect.
"""

from __future__ import annotations

import math
from base64 import urlsafe_b64decode
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import Any

import attrs
import httpx
import pytest
import trio
from cryptography import x509

from acme_manager.common.errors import CertificateExists, CertificateNotFound, OrderInProgress
from acme_manager.common.util.concurrency import run_in_background
from acme_manager.domain.audit.entries import AuditOrigin
from acme_manager.domain.audit.search import AuditSearchCriteria
from acme_manager.domain.certificates.certificate import CertificateId
from acme_manager.server.services.audit.context import acting_for
from tests.fakes.clock import virtual_clock
from tests.fakes.single_node import SingleNode
from tests.fakes.storage import MemoryStorage
from tests.unit.server.issuance.ca_quirks import CaQuirks
from tests.unit.server.issuance.fake_ca import FakeCa
from tests.unit.server.issuance.harness import open_test_issuer
from tests.unit.server.services.harness import ALICE, NOW, FixedClock, Harness, certificate_params, open_harness

EXAMPLE = CertificateId("alice", "test", "example.com")
ANNA = AuditOrigin(actor="oidc anna")
HOUR = 3600.0
_STORAGE_READS = ("get", "list", "list_versions")
_STORAGE_WRITES = ("put", "delete", "destroy_versions", "purge")


class Death:
    """Counts instants. From the fatal one on, nothing that this process does has an effect.

    With `only_after_changes`, an instant counts only if it follows a request that can change storage or the CA.
    """

    def __init__(self, fatal: int = -1, *, only_after_changes: bool = False) -> None:
        self._only_after_changes = only_after_changes
        self.at, self.fatal, self.dead = 0, fatal, trio.Event()

    async def point(self, *, follows_change: bool = False) -> None:
        if follows_change or not self._only_after_changes:
            self.at += 1
        if self.at == self.fatal:
            self.dead.set()
        if self.dead.is_set():
            await trio.sleep_forever()


class Storage(MemoryStorage):
    """Each request has two instants: it has had no effect yet, and its sender does not know of that."""

    death = Death()


def _mortal(name: str) -> Callable[..., Any]:
    original = getattr(MemoryStorage, name)

    async def call(self: Storage, *args: Any, **named: Any) -> Any:
        await self.death.point()
        result = await original(self, *args, **named)
        await self.death.point(follows_change=name in _STORAGE_WRITES)
        return result

    return call


for _name in (*_STORAGE_READS, *_STORAGE_WRITES):
    setattr(Storage, _name, _mortal(_name))


class Ca(FakeCa):
    death = Death()

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        await self.death.point()
        answer = await super().handle_async_request(request)
        await self.death.point(follows_change=True)
        return answer


async def revoke_with_its_key(harness: Harness) -> None:
    certificate = harness.certificates.get_metadata(EXAMPLE)
    (match,) = await harness.removal.revocations.find_by_serial(certificate.serial, [EXAMPLE])
    await harness.removal.revoke_version(match, None, key_compromised=True)


@attrs.frozen(kw_only=True)
class Scenario:
    """A client's request, which is repeated after the leader's death. `there`: whether a certificate existed before."""

    ask: Callable[[Harness], Awaitable[object]]
    there: bool = True
    csrs: int  # that the CA gets in all, however often its leader dies
    revoked: int = 0  # certificates
    ends: bool = False  # whether that is the present one
    quirks: CaQuirks = attrs.field(factory=CaQuirks)
    max_default_deaths: int = 24  # without --long


SCENARIOS: Mapping[str, Scenario] = {
    "new": Scenario(ask=lambda harness: harness.certificates.request(ALICE, certificate_params()), there=False, csrs=1),
    "new at a slow CA": Scenario(
        ask=lambda harness: harness.certificates.request(ALICE, certificate_params()),
        there=False,
        csrs=1,
        quirks=CaQuirks(validating=300, processing=600),
        max_default_deaths=14,  # polling a slow CA has hundreds of similar instants
    ),
    "update that revokes": Scenario(
        ask=lambda harness: harness.certificates.update(ALICE, certificate_params(san="www.example.com", revoke=True)),
        csrs=2,
        revoked=1,
    ),
    "deletion that revokes": Scenario(
        ask=lambda harness: harness.removal.delete(EXAMPLE, revoke=True), csrs=1, revoked=1, ends=True
    ),
    "revocation with its key": Scenario(ask=revoke_with_its_key, csrs=1, revoked=1, ends=True),
}


async def check_audit_log(harness: Harness, scenario: Scenario, ca: Ca) -> None:
    """Check that each certificate that the CA has issued or revoked has one entry, which names the requester."""
    async with run_in_background(partial(harness.audit, 1)):
        await trio.sleep(10)
        await harness.removal.revocations.run_once()  # the leader's periodic worker
        await trio.sleep(10)
    entries = (await harness.audit.search(AuditSearchCriteria(), limit=100)).entries
    issued = [entry.serial for entry in entries if entry.action == "certificate.issue"]
    assert len(issued) == len(set(issued)) == scenario.csrs
    leaves = {
        x509.load_der_x509_certificate(urlsafe_b64decode(request["certificate"] + "==")) for request in ca.revoked
    }
    revoked = [entry.serial for entry in entries if entry.action == "certificate.revoke"]
    assert sorted(revoked) == sorted(f"{leaf.serial_number:x}" for leaf in leaves)
    assert {entry.actor for entry in entries} == {ANNA.actor}


async def live(scenario: Scenario, fatal: int, *, others: bool, only_after_changes: bool) -> int:
    """Run a scenario on a leader that dies at an instant, and see what its successor makes of that.

    Returns how many instants there were.
    """
    ca, storage, account, cluster = Ca(today=NOW), Storage(FixedClock()), MemoryStorage(FixedClock()), SingleNode()
    async with (
        open_test_issuer(ca, storage=account) as issuer,
        open_harness(storage, ca=issuer, cluster=cluster) as harness,
    ):  # type: ignore[arg-type]
        if scenario.there:
            with acting_for(ANNA):
                await harness.certificates.request(ALICE, certificate_params())
        ca.quirks = scenario.quirks
        ca.death = storage.death = death = Death(fatal, only_after_changes=only_after_changes)
        async with trio.open_nursery() as nursery:

            async def ask() -> None:
                with suppress(CertificateExists):
                    while True:
                        with suppress(OrderInProgress):
                            with acting_for(ANNA):
                                await scenario.ask(harness)
                            break
                        await trio.sleep(60)
                death.dead.set()

            nursery.start_soon(ask)
            await death.dead.wait()
            cluster.leading = False
            nursery.cancel_scope.cancel()

    ca.death = storage.death = Death()
    cluster.leading = True
    cluster = cluster if others else SingleNode()
    async with (
        open_test_issuer(ca, storage=account) as issuer,
        open_harness(storage, ca=issuer, cluster=cluster) as harness,
    ):  # type: ignore[arg-type]
        await harness.removal.revocations.run_once()
        await trio.sleep(HOUR)
        present = harness.state.certificates.get(EXAMPLE.key)
        if scenario.ends and present is not None:
            assert not ca.revoked or present.revoked_at, "it was revoked, and is still served"
        with acting_for(ANNA), suppress(CertificateExists, CertificateNotFound, OrderInProgress):
            await scenario.ask(harness)
        await trio.sleep(HOUR)
        if scenario is SCENARIOS["revocation with its key"]:
            assert harness.certificates.get_metadata(EXAMPLE).revoked_at
        left = [*cluster.items("challenge/")]
        for folder in ("orders", "deletions", "revocations"):
            left += await storage.list(f"certificates/.acme-manager/{folder}")
        assert left == []
        assert ca.count("finalize") == scenario.csrs
        assert len({revocation["certificate"] for revocation in ca.revoked}) == scenario.revoked
        await check_audit_log(harness, scenario, ca)
    return death.at


@pytest.mark.parametrize("others", [False, True])
@pytest.mark.parametrize("scenario_name", SCENARIOS)
def test_started_work_is_finished_whenever_the_leader_dies(
    scenario_name: str, others: bool, pytestconfig: pytest.Config
) -> None:
    scenario = SCENARIOS[scenario_name]
    is_long_run = pytestconfig.getoption("--long")
    # Without other nodes, only storage and the CA outlive the leader. All deaths between two changes are then alike.
    only_after_changes = not others and not is_long_run

    def run(fatal: int) -> int:
        simulation = partial(live, scenario, fatal, others=others, only_after_changes=only_after_changes)
        return trio.run(simulation, clock=virtual_clock())

    instants = run(-1)
    step = 1 if is_long_run else math.ceil(instants / scenario.max_default_deaths)
    if others and not is_long_run:
        step *= 3  # the case without other nodes has the deaths after changes, and this case adds only the shared map
    for fatal in range(1, instants + 1, step):
        try:
            run(fatal)
        except BaseException as error:
            error.add_note(f"it died at instant {fatal}")
            raise
