"""Slow CAs: an order continues in the background, exactly once, across leader changes."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from datetime import timedelta
from typing import Any

import attrs
import httpx
import pytest
import trio
from msgspec.structs import replace
from structlog.testing import capture_logs
from trio.testing import MockClock

from acme_manager.agent.files.formats import build_base64_csr
from acme_manager.common.errors import (
    AcmeProblemDocument,
    IssuerUnavailable,
    OperationInProgress,
    OrderInProgress,
    OrderStalled,
    StorageUnavailable,
)
from acme_manager.common.ports.challenges import Challenge, ChallengeRecord
from acme_manager.common.ports.issuance import IssuerMetadata, OrderRequest
from acme_manager.domain.certificates.certificate import CertificateId
from acme_manager.domain.certificates.keys import KeyType, generate_private_key, key_to_pem
from acme_manager.domain.orders.order import AcmeStatus, CaOrder
from acme_manager.server.services.activity.attempts import RUNNING
from tests.fakes.ca import MemoryCa
from tests.fakes.clock import elapsed
from tests.fakes.dns import MemoryLookup
from tests.fakes.storage import MemoryStorage
from tests.unit.server.issuance.ca_quirks import CaQuirks
from tests.unit.server.issuance.fake_ca import BASE, FakeCa
from tests.unit.server.issuance.harness import MemorySolver, open_test_issuer
from tests.unit.server.services.harness import ALICE, NOW, FixedClock, Harness, certificate_params, open_harness
from tests.unit.server.services.renewal.harness import DAY, HOUR, open_renewing

pytestmark = pytest.mark.exhaustive

ORDERS = "certificates/.acme-manager/orders"
EXAMPLE = CertificateId("alice", "test", "example.com")


def counted(ca: FakeCa) -> tuple[int, int]:
    """Return the numbers of orders and CSRs."""
    return len(ca.placed), sum(path.startswith("/finalize") for _, path in ca.requests)


def responses(harness: Harness) -> list[str]:
    """Return the challenge responses that are currently published."""
    return [key for key, _ in harness.cluster.items("challenge/")]


async def request_retry_after(harness: Harness, within: float = 31) -> float:
    """Ask for a certificate, and return the Retry-After of the answer."""
    with trio.fail_after(within), pytest.raises(OrderInProgress, match="repeat the same request") as caught:
        await harness.certificates.request(ALICE, certificate_params())
    return caught.value.retry_after


async def test_callers_get_a_timely_response_and_an_identical_request_joins_the_order(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    ca = FakeCa(quirks=CaQuirks(processing=100))

    async def slow(key: str, *args: Any, **how: Any) -> int:
        await trio.sleep(40 if key == f"certificates/{EXAMPLE.key}" else 0)
        return await put(key, *args, **how)

    async with open_test_issuer(ca, max_orders=1) as issuer, open_harness(ca=issuer) as harness:  # type: ignore[arg-type]
        put = harness.storage.put
        monkeypatch.setattr(harness.storage, "put", slow)
        assert 1 <= await request_retry_after(harness) <= 10
        assert harness.services.activity.attempts.latest_attempts(EXAMPLE)[0]["outcome"] == RUNNING
        assert 1 <= await request_retry_after(harness) <= 10
        ca.quirks = CaQuirks()
        with capture_logs() as logs:
            await harness.certificates.request(ALICE, certificate_params(domain="quick.example"))  # its slot is free
            await trio.sleep(30)
            stored = await harness.certificates.request(ALICE, certificate_params())
        assert stored.certificate.id == EXAMPLE
        assert 140 < elapsed() < 155
        assert await harness.storage.list(ORDERS) == []
    assert counted(ca) == (2, 2)
    took = [line["seconds"] for line in logs if "seconds" in line]
    assert took == [pytest.approx(0, abs=2), pytest.approx(elapsed(), abs=2)]


async def test_an_agent_that_signs_its_csr_again_joins_its_order_too(autojump_clock: MockClock) -> None:
    ca, key = FakeCa(quirks=CaQuirks(processing=3 * HOUR)), generate_private_key(KeyType.EC256)
    storage = MemoryStorage(FixedClock())
    async with open_test_issuer(ca) as issuer:
        for _ in range(2):
            async with open_harness(storage, ca=issuer) as harness:  # type: ignore[arg-type]
                for _ in range(2):
                    csr = build_base64_csr(key_to_pem(key), "example.com", "")
                    with pytest.raises(OrderInProgress):
                        await harness.certificates.request(ALICE, certificate_params(csr=csr))
    assert counted(ca) == (1, 1)


async def test_joining_caller_does_not_wait_during_ca_retry_after(autojump_clock: MockClock) -> None:
    ca = FakeCa(quirks=CaQuirks(processing=3000), order_headers={"Retry-After": "1800"})
    async with open_test_issuer(ca) as issuer, open_harness(ca=issuer) as harness:  # type: ignore[arg-type]
        await request_retry_after(harness)
        before = trio.current_time()
        await trio.sleep(600)
        assert 1100 < await request_retry_after(harness) < 1250
        assert trio.current_time() - before == 600


@pytest.mark.parametrize("validating", [0, 215, None])
async def test_an_order_under_way_goes_on_under_the_next_leader(
    autojump_clock: MockClock, validating: float | None
) -> None:
    ca = FakeCa(quirks=CaQuirks(validated=validating is None, validating=validating or 0, processing=3 * HOUR))
    storage = MemoryStorage(FixedClock())
    async with open_test_issuer(ca) as issuer:
        for behind in ({}, {}, {"status": "ready"}):
            async with open_harness(storage, ca=issuer) as harness:  # type: ignore[arg-type]
                await request_retry_after(harness, within=31 + (validating or 0))
                ca.order_overrides = behind  # a replica that has not seen the CSR
                await trio.sleep(HOUR / 2)
                ca.order_overrides = {}
        async with open_harness(storage, ca=issuer) as harness:  # type: ignore[arg-type]
            await trio.sleep(2 * HOUR)
            assert (await harness.certificates.get(EXAMPLE)).certificate.id == EXAMPLE
    assert counted(ca) == (1, 1)


async def test_validation_lasting_hours_continues_with_its_response_published(autojump_clock: MockClock) -> None:
    ca, storage = FakeCa(quirks=CaQuirks(validating=5 * HOUR, processing=HOUR)), MemoryStorage(FixedClock())
    async with open_test_issuer(ca, max_orders=1) as issuer:
        async with open_harness(storage, ca=issuer) as harness:  # type: ignore[arg-type]
            assert 1 <= await request_retry_after(harness, within=240) <= 60
            for _ in range(3):
                await trio.sleep(HOUR)
                assert len(responses(harness)) == 1
            ca.quirks = CaQuirks()
            await harness.certificates.request(ALICE, certificate_params(domain="quick.example"))  # its slot is free
        async with open_harness(storage, ca=issuer) as harness:  # type: ignore[arg-type]
            await trio.sleep(HOUR)
            assert len(responses(harness)) == 1
            (path,) = await storage.list(ORDERS)
            assert len(((await storage.get(path)).value or {})["order_traces"]) == 1
            await trio.sleep(4 * HOUR)
            assert (await harness.certificates.get(EXAMPLE)).certificate.id == EXAMPLE
            assert not responses(harness)
    assert counted(ca) == (2, 2)
    assert ca.answered == 2


class SlowSolver(MemorySolver):
    takes = 480.0  # until every name server has the record

    @asynccontextmanager
    async def present(self, records: Sequence[ChallengeRecord]) -> AsyncIterator[Sequence[ChallengeRecord]]:
        async with super().present(records):
            await trio.sleep(self.takes)
            yield ()


async def test_an_order_at_a_ca_that_falls_silent_is_kept_for_the_next_request(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def silent(*_: object) -> None:
        await trio.sleep_forever()

    async with open_test_issuer(FakeCa()) as issuer, open_harness(ca=issuer) as harness:  # type: ignore[arg-type]
        monkeypatch.setattr(type(issuer), "answer_challenges", silent)
        monkeypatch.setattr(harness.base.issuers, "_dns_solver", lambda _name, _owner: SlowSolver())
        with pytest.raises(OrderInProgress):
            await harness.certificates.request(ALICE, certificate_params(dns_challenge="slow"))
        with pytest.raises(IssuerUnavailable, match="the order timed out: the CA is still validating"):
            await harness.certificates.wait_for_order(EXAMPLE)
        assert harness.issuing.open_orders.get_record(EXAMPLE) is not None


class OneByOne(MemorySolver):
    """A provider that keeps one record per name, which all challenges share."""

    @asynccontextmanager
    async def present(self, records: Sequence[ChallengeRecord]) -> AsyncIterator[Sequence[ChallengeRecord]]:
        async with super().present(records[:1]):
            assert len(self.visible) == 1
            yield records[1:]


class Careless(MemoryCa):
    """A CA that validates each name only after a second request, and with a delay."""

    def __init__(self, takes: float) -> None:
        super().__init__()
        self.takes, self.answered_at = takes, dict[str, list[float]]()
        self.solver = OneByOne()

    def lacks(self, name: str) -> str:
        """Return the reason why a name is not valid yet."""
        answer_times = self.answered_at.get(name, [])
        return (
            "a word" if len(answer_times) < 2 else "time" if trio.current_time() < answer_times[1] + self.takes else ""
        )

    async def place_order(self, request: OrderRequest, deadline: float) -> CaOrder:
        names = tuple(identifier.value for identifier in request.identifiers)
        return replace(await super().place_order(request, deadline), authorizations=names)

    async def get_pending_challenges(
        self, order: CaOrder, request: OrderRequest, challenge_type: str, deadline: float
    ) -> Sequence[Challenge]:
        pending = await super().get_pending_challenges(order, request, challenge_type, deadline)
        return [
            attrs.evolve(
                challenge, authorization=name, problem=AcmeProblemDocument("dns") if lack == "a word" else None
            )
            for challenge in pending
            if (name := challenge.identifier.value) in order.authorizations and (lack := self.lacks(name))
        ]

    async def answer_challenges(self, order: CaOrder, challenges: Sequence[Challenge], deadline: float) -> CaOrder:
        for challenge in challenges:
            assert challenge.authorization in {trace["name"] for trace in self.solver.visible}
            self.answered_at.setdefault(challenge.authorization, []).append(trio.current_time())
        return replace(order, answered=True)

    async def poll_order(self, order: CaOrder, deadline: float) -> CaOrder:
        lacking = any(map(self.lacks, order.authorizations))
        return replace(order, poll_count=order.poll_count + 1, status=order.status if lacking else AcmeStatus.READY)


@pytest.mark.parametrize("takes", [30, 600])
async def test_conflicting_challenges_are_presented_sequentially(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch, takes: float
) -> None:
    ca = Careless(takes)
    async with open_harness(ca=ca) as harness:
        monkeypatch.setattr(harness.base.issuers, "_dns_solver", lambda _name, _owner: ca.solver)
        with trio.fail_after(240), suppress(OrderInProgress):
            await harness.certificates.request(ALICE, certificate_params(dns_challenge="slow", san="a.example"))
        await harness.certificates.wait_for_order(EXAMPLE)
        assert harness.certificates.get_metadata(EXAMPLE).serial
    assert {name: len(answer_times) for name, answer_times in ca.answered_at.items()} == {
        "example.com": 2,
        "a.example": 2,
    }
    assert 2 * takes <= elapsed() < 2.3 * (20 + takes)


async def test_an_order_goes_on_after_its_issuer_has_left_the_configuration(autojump_clock: MockClock) -> None:
    async with (
        open_test_issuer(FakeCa(quirks=CaQuirks(validating=HOUR, processing=HOUR))) as issuer,
        open_harness(ca=issuer) as harness,  # type: ignore[arg-type]
    ):
        await harness.certificates.begin_request(ALICE, certificate_params())
        settings = harness.base.context.settings
        settings.apply_config(attrs.evolve(settings.config, issuers={}))
        await harness.certificates.wait_for_order(EXAMPLE)
        assert harness.certificates.get_metadata(EXAMPLE).serial


async def test_slow_dns_provider_continues_in_the_background(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    ca, solver = FakeCa(quirks=CaQuirks(validating=HOUR)), SlowSolver()
    async with open_test_issuer(ca, max_orders=1) as issuer, open_harness(ca=issuer) as harness:  # type: ignore[arg-type]
        monkeypatch.setattr(harness.base.issuers, "_dns_solver", lambda _name, _owner: solver)
        slow = certificate_params(dns_challenge="slow")
        with trio.fail_after(240), pytest.raises(OrderInProgress, match="not visible yet"):
            await harness.certificates.request(ALICE, slow)
        await trio.sleep(300)
        assert (len(solver.visible), ca.answered) == (1, 1)
        with trio.fail_after(240), pytest.raises(OrderInProgress, match="still validating"):
            await harness.certificates.request(ALICE, slow)
        await trio.sleep(2 * HOUR)
        assert (await harness.certificates.get(EXAMPLE)).certificate.id == EXAMPLE
    assert counted(ca) == (1, 1)


async def test_callers_get_a_timely_response_even_if_dns_leaves_only_seconds_for_the_ca(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    ca, solver = FakeCa(quirks=CaQuirks(validating=HOUR), order_headers={"Retry-After": "86400"}), SlowSolver()
    solver.takes = 236
    async with open_test_issuer(ca) as issuer, open_harness(ca=issuer) as harness:  # type: ignore[arg-type]
        monkeypatch.setattr(harness.base.issuers, "_dns_solver", lambda _name, _owner: solver)
        with trio.fail_after(240), pytest.raises(OrderInProgress, match="still validating"):
            await harness.certificates.request(ALICE, certificate_params(dns_challenge="slow"))


async def test_temporary_ca_outage_does_not_lose_an_order_in_validation(autojump_clock: MockClock) -> None:
    ca = FakeCa(quirks=CaQuirks(validating=2 * HOUR))
    async with open_test_issuer(ca) as issuer, open_harness(ca=issuer) as harness:  # type: ignore[arg-type]
        await request_retry_after(harness, within=240)
        ca.always, before = (lambda _: httpx.Response(503, headers={"Retry-After": "1200"})), len(ca.requests)
        await trio.sleep(HOUR / 2)
        assert len(ca.requests) - before <= 3  # as the CA requested
        ca.always = lambda _: None
        await trio.sleep(2 * HOUR)
        assert (await harness.certificates.get(EXAMPLE)).certificate.id == EXAMPLE
    assert counted(ca) == (1, 1)


async def test_a_fallback_takes_over_from_a_ca_that_validates_too_slowly(autojump_clock: MockClock) -> None:
    slow, second = FakeCa(quirks=CaQuirks(validating=HOUR)), MemoryCa()
    second.said = IssuerMetadata(caa_identities=("b.test",), account="https://b.test/account/1")
    async with (
        open_test_issuer(slow) as issuer,
        open_harness(ca=issuer, fallback={"b": second}, lookup=MemoryLookup({})) as harness,
    ):  # type: ignore[arg-type]
        stored = await harness.certificates.request(ALICE, certificate_params())
    assert stored.certificate.issued_by == "b"
    assert 230 < elapsed() < 300


async def test_caller_joining_while_the_certificate_is_stored_gets_the_storage_error(
    autojump_clock: MockClock,
) -> None:
    async with open_test_issuer(FakeCa(quirks=CaQuirks(processing=60))) as issuer, open_harness(ca=issuer) as harness:  # type: ignore[arg-type]
        await request_retry_after(harness)
        harness.storage.down = StorageUnavailable("sealed")
        await trio.sleep(40)
        with pytest.raises(StorageUnavailable, match="has been issued"):
            await harness.certificates.request(ALICE, certificate_params())
        harness.storage.down = None
        await trio.sleep(120)
        assert (await harness.certificates.get(EXAMPLE)).certificate.id == EXAMPLE


async def test_slow_ca_neither_fails_a_renewal_nor_blocks_others(autojump_clock: MockClock) -> None:
    ca = FakeCa(today=NOW)
    async with (
        open_test_issuer(ca, max_orders=1) as issuer,
        open_renewing(ca=issuer) as renewing,  # type: ignore[arg-type]
        trio.open_nursery() as nursery,
    ):
        names = [f"n{number}.example" for number in range(4)]
        for name in names:
            await renewing.harness.certificates.request(ALICE, certificate_params(domain=name, renewal_days="60"))
        ca.quirks, ca.today = CaQuirks(processing=5 * HOUR), NOW + timedelta(days=30)
        nursery.start_soon(renewing.run)
        await trio.sleep(30 * 24 * HOUR + 2 * HOUR)
        assert counted(ca) == (8, 8)
        assert renewing.counted("acme_manager_renewals_due") == 4
        assert not list(renewing.harness.state.renewals.items())
        await trio.sleep(5 * HOUR)
        assert renewing.counted("acme_manager_renewals_total", issuer="test") == 4
        assert {certificate.renewal_count for _, certificate in renewing.harness.state.certificates.items()} == {1}
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize(("left", "max_wait"), [(None, 14), (10, 5), (0.1, 1)])  # days
async def test_an_order_that_its_ca_never_finishes_leaves_time_for_another(
    autojump_clock: MockClock, left: float | None, max_wait: float
) -> None:
    ca = FakeCa(today=NOW - timedelta(days=90 - (left or 90)))
    async with open_test_issuer(ca) as issuer, open_harness(ca=issuer) as harness:  # type: ignore[arg-type]
        if left is not None:
            await harness.certificates.request(ALICE, certificate_params())
        ca.quirks = CaQuirks(processing=1000 * DAY)
        with pytest.raises(OrderInProgress):
            await (
                harness.certificates.request(ALICE, certificate_params())
                if left is None
                else harness.certificates.renew(EXAMPLE, "")
            )
        with pytest.raises(OrderStalled):
            await harness.certificates.wait_for_order(EXAMPLE)
        assert elapsed() == pytest.approx(max_wait * DAY, abs=HOUR)
        ca.quirks, before = CaQuirks(), counted(ca)
        await (
            harness.certificates.request(ALICE, certificate_params())
            if left is None
            else harness.certificates.renew(EXAMPLE, "")
        )
        assert counted(ca) == (before[0] + 1, before[1] + 1)


async def test_a_ca_that_has_lost_the_csr_gets_it_again_with_the_next_attempt(autojump_clock: MockClock) -> None:
    ca = FakeCa()
    unmoved = {"status": "ready", "authorizations": [f"{BASE}/authz/1"], "finalize": f"{BASE}/finalize/1"}
    ca.always = lambda request: httpx.Response(200, json=unmoved) if request.url.path == "/finalize/1" else None
    async with open_test_issuer(ca) as issuer, open_harness(ca=issuer) as harness:  # type: ignore[arg-type]
        await request_retry_after(harness)
        with pytest.raises(IssuerUnavailable, match="is still 'ready'; the next attempt sends the CSR again"):
            await harness.certificates.wait_for_order(EXAMPLE)
        assert HOUR < elapsed() < 1.2 * HOUR
        ca.always = lambda _: None
        await harness.certificates.request(ALICE, certificate_params())
    assert counted(ca) == (1, 2)


async def test_manual_request_replaces_an_order_stalled_for_an_hour(autojump_clock: MockClock) -> None:
    ca = FakeCa(today=NOW)
    async with open_test_issuer(ca) as issuer, open_harness(ca=issuer) as harness:  # type: ignore[arg-type]
        first = await harness.certificates.request(ALICE, certificate_params())
        ca.quirks = CaQuirks(processing=1000 * DAY)
        for orders in (2, 2, 3):
            await harness.certificates.begin_renewal(None, EXAMPLE)
            await trio.sleep(0.6 * HOUR)
            assert counted(ca) == (orders, orders)
        ca.quirks = CaQuirks()
        await trio.sleep(HOUR)
        await harness.certificates.begin_renewal(ALICE, EXAMPLE)
        await trio.sleep(60)
        assert harness.certificates.get_metadata(EXAMPLE).serial != first.certificate.serial
        assert await harness.storage.list(ORDERS) == []
    assert counted(ca) == (4, 4)


@pytest.mark.parametrize(("deleted", "labels"), [(False, "env=prod"), (True, "env=test")])
async def test_labels_can_be_changed_while_an_order_is_under_way(
    autojump_clock: MockClock, deleted: bool, labels: str
) -> None:
    ca = FakeCa(today=NOW)
    async with open_test_issuer(ca) as issuer, open_harness(ca=issuer) as harness:  # type: ignore[arg-type]
        first = await harness.certificates.request(ALICE, certificate_params(labels="env=test", renewal_days="20"))
        ca.quirks = CaQuirks(processing=HOUR)
        with pytest.raises(OrderInProgress):
            await harness.certificates.renew(EXAMPLE, "test")
        await harness.certificates.update(ALICE, certificate_params(labels="env=prod", renewal_days="20"))
        assert harness.certificates.get_metadata(EXAMPLE).labels == "env=prod"
        if deleted:  # edited directly in Vault
            await harness.storage.delete(f"certificates/{EXAMPLE.key}")
        await trio.sleep(2 * HOUR)
        present = harness.certificates.get_metadata(EXAMPLE)
        assert present.serial != first.certificate.serial
        assert (present.labels, present.renewal_days, present.renewal_count) == (labels, "20", 1)
    assert counted(ca) == (2, 2)


async def test_other_labels_for_a_certificate_under_way_place_no_second_order(autojump_clock: MockClock) -> None:
    ca = FakeCa(quirks=CaQuirks(processing=HOUR))
    async with open_test_issuer(ca) as issuer, open_harness(ca=issuer) as harness:  # type: ignore[arg-type]
        await request_retry_after(harness)
        with pytest.raises(OrderInProgress):
            await harness.certificates.request(ALICE, certificate_params(labels="env=prod"))
        await trio.sleep(2 * HOUR)
        assert harness.certificates.get_metadata(EXAMPLE).labels == "env=prod"
    assert counted(ca) == (1, 1)


async def test_a_request_that_only_waits_for_its_ca_can_be_dismissed(autojump_clock: MockClock) -> None:
    ca = FakeCa(quirks=CaQuirks(processing=3 * HOUR))
    async with open_test_issuer(ca) as issuer, open_harness(ca=issuer) as harness:  # type: ignore[arg-type]
        await request_retry_after(harness)
        with pytest.raises(OperationInProgress):
            await harness.certificates.request(ALICE, certificate_params(san="www.example.com"))
        await harness.removal.dismiss_failed_request(EXAMPLE)
        assert await harness.storage.list(ORDERS) == []
        assert not harness.jobs.running_keys()
        await trio.sleep(4 * HOUR)
        assert len(harness.state.certificates) == 0
