"""Contract tests for every adapter of the Issuer port. tests/integration/issuance/test_contract.py adds real CAs."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager

import attrs
import pytest

from acme_manager.common.errors import IssuanceFailed
from acme_manager.common.ports.challenges import Challenge, ChallengeRecord, ChallengeSolver
from acme_manager.common.ports.issuance import IssuanceStep, Issuer, PlacedOrder
from acme_manager.domain.certificates.keys import (
    KeyType,
    compute_ari_certificate_id,
    generate_private_key,
    key_to_pem,
    leaf_matches_csr_key,
    parse_leaf_certificate,
)
from tests.fakes.order import obtain
from tests.integration.issuance.helpers import make_foreign_leaf, make_request


@attrs.frozen(kw_only=True)
class CaUnderTest:
    """An issuer, and names that `solver` can prove to the issuer's CA."""

    issuer: Issuer
    solver: ChallengeSolver
    names: tuple[str, ...] = ("a.example.test", "b.example.test")
    url_scheme: str = "http"
    revokes_with_certificate_key: bool = True
    explains_failed_validations: bool = True


@attrs.define
class RecordingSolver:
    """Wraps a solver, and records its calls and the issuer's progress in order."""

    solver: ChallengeSolver
    lines: list[str] = attrs.field(factory=list)
    placed: list[PlacedOrder] = attrs.field(factory=list)

    @property
    def type(self) -> str:
        return self.solver.type

    async def plan_records(self, challenges: Sequence[Challenge]) -> Sequence[ChallengeRecord]:
        self.lines.append("plan")
        return await self.solver.plan_records(challenges)

    @asynccontextmanager
    async def present(self, records: Sequence[ChallengeRecord]) -> AsyncIterator[Sequence[ChallengeRecord]]:
        self.lines.append("present")
        try:
            async with self.solver.present(records) as deferred:
                yield deferred
        finally:
            self.lines.append("take away")

    async def remove_records(self, records: Sequence[ChallengeRecord]) -> None:
        self.lines.append("take away")
        await self.solver.remove_records(records)

    async def on_placed(self, order: PlacedOrder) -> None:
        self.lines.append("placed")
        self.placed.append(order)

    def on_step(self, step: IssuanceStep) -> None:
        self.lines.append(step)


async def test_the_chain_begins_with_a_leaf_for_the_key_and_the_names(ca: CaUnderTest) -> None:
    request = make_request(*ca.names)
    solver = RecordingSolver(ca.solver)
    issued = await obtain(ca.issuer, request, solver, placed=solver.on_placed, step=solver.on_step)
    assert leaf_matches_csr_key(issued.chain, request.csr)
    assert set(parse_leaf_certificate(issued.chain).names) == set(request.identifiers)
    assert issued.chain.count("BEGIN CERTIFICATE") >= 2
    assert issued.url.startswith(ca.url_scheme)


async def test_order_is_reported_before_challenges_are_presented(ca: CaUnderTest) -> None:
    solver = RecordingSolver(ca.solver)
    await obtain(ca.issuer, make_request(ca.names[0]), solver, placed=solver.on_placed, step=solver.on_step)
    events = [line for line in solver.lines if line in {"plan", "placed", "present", "take away", IssuanceStep.ISSUED}]
    (order,) = solver.placed
    assert order.url.startswith(ca.url_scheme)
    if (await ca.issuer.fetch_metadata()).private_ca:  # a private CA has no challenges
        assert (events, order.traces) == (["placed", IssuanceStep.ISSUED], ())
        return
    assert events[:3] == ["plan", "placed", "present"]
    assert "take away" in events
    assert len(order.traces) == 1


async def test_order_of_another_process_is_resumed_and_cleaned_up(ca: CaUnderTest) -> None:
    class Died(Exception):
        pass

    request = make_request(ca.names[0])
    first = RecordingSolver(ca.solver)
    second = RecordingSolver(ca.solver)

    async def die(order: PlacedOrder) -> None:
        await first.on_placed(order)
        raise Died

    with pytest.raises(Died):
        await obtain(ca.issuer, request, first, placed=die, step=first.on_step)
    (order,) = first.placed
    issued = await obtain(ca.issuer, request, second, placed=second.on_placed, step=second.on_step, resume=order)
    assert leaf_matches_csr_key(issued.chain, request.csr)
    if not (await ca.issuer.fetch_metadata()).private_ca:  # a private CA has no orders to resume or clean up
        assert {placed.url for placed in second.placed} <= {order.url}
        assert "take away" in second.lines


async def test_a_finished_order_gives_the_same_certificate_again(ca: CaUnderTest) -> None:
    request = make_request(ca.names[0])
    solver = RecordingSolver(ca.solver)
    second_solver = RecordingSolver(ca.solver)
    issued = await obtain(ca.issuer, request, solver, placed=solver.on_placed, step=solver.on_step)
    (order,) = solver.placed
    repeated = await obtain(
        ca.issuer, request, second_solver, placed=second_solver.on_placed, step=second_solver.on_step, resume=order
    )
    if (await ca.issuer.fetch_metadata()).private_ca:  # a private CA stores no orders and signs the CSR again
        assert leaf_matches_csr_key(repeated.chain, request.csr)
        assert parse_leaf_certificate(repeated.chain).names == parse_leaf_certificate(issued.chain).names
    else:
        assert repeated == issued


async def test_order_with_replaces_succeeds_even_if_already_replaced(ca: CaUnderTest) -> None:
    solver = RecordingSolver(ca.solver)
    first = await obtain(ca.issuer, make_request(ca.names[0]), solver, placed=solver.on_placed, step=solver.on_step)
    for _ in range(2):  # the second time it has been replaced already
        request = make_request(ca.names[0], replaces=first.chain)
        issued = await obtain(ca.issuer, request, solver, placed=solver.on_placed, step=solver.on_step)
        assert leaf_matches_csr_key(issued.chain, request.csr)


async def test_metadata_reports_account_and_ari_support(ca: CaUnderTest) -> None:
    solver = RecordingSolver(ca.solver)
    issued = await obtain(ca.issuer, make_request(ca.names[0]), solver, placed=solver.on_placed, step=solver.on_step)
    metadata = await ca.issuer.fetch_metadata()
    assert metadata == await ca.issuer.fetch_metadata()
    assert metadata.account.startswith(ca.url_scheme)
    info = await ca.issuer.fetch_renewal_info(compute_ari_certificate_id(issued.chain))
    assert info is None or (metadata.renewal_info and info.start < info.end)
    assert await ca.issuer.fetch_renewal_info(compute_ari_certificate_id(make_foreign_leaf())) is None


async def test_a_certificate_is_revoked_with_its_own_key_and_with_no_other(ca: CaUnderTest) -> None:
    solver = RecordingSolver(ca.solver)
    key = generate_private_key(KeyType.EC256)
    other = generate_private_key(KeyType.EC256)
    request = make_request(ca.names[0], key=key)
    issued = await obtain(ca.issuer, request, solver, placed=solver.on_placed, step=solver.on_step)
    with pytest.raises(IssuanceFailed, match="does not belong to the certificate"):
        await ca.issuer.revoke_certificate(issued.chain, 1, private_key=key_to_pem(other))
    if not ca.revokes_with_certificate_key:
        with pytest.raises(IssuanceFailed):
            await ca.issuer.revoke_certificate(issued.chain, 1, private_key=key_to_pem(key))
        return
    await ca.issuer.revoke_certificate(issued.chain, 1, private_key=key_to_pem(key))
    await ca.issuer.revoke_certificate(issued.chain, 1, private_key=key_to_pem(key))


async def test_revocation_is_idempotent(ca: CaUnderTest) -> None:
    solver = RecordingSolver(ca.solver)
    issued = await obtain(ca.issuer, make_request(ca.names[0]), solver, placed=solver.on_placed, step=solver.on_step)
    assert await ca.issuer.revoke_certificate(issued.chain, 4) is True
    assert await ca.issuer.revoke_certificate(issued.chain, 4) is False
    await ca.issuer.check_account()
