"""Contract tests for failed orders at an ACME CA that really validates challenges."""

from __future__ import annotations

from collections.abc import Sequence

import attrs
import pytest

from acme_manager.common.errors import DnsFailed, DomainValidationFailed, IssuanceFailed
from acme_manager.common.ports.challenges import Challenge, ChallengeRecord, ChallengeSolver
from acme_manager.common.ports.issuance import PlacedOrder
from acme_manager.domain.certificates.keys import leaf_matches_csr_key
from acme_manager.domain.orders.causes import CHALLENGE, classify_issuance_error
from tests.contracts.issuer_contract import CaUnderTest, RecordingSolver
from tests.integration.issuance.helpers import Record, issue, make_foreign_leaf, make_request
from tests.unit.server.issuance.harness import MemorySolver


@attrs.define(kw_only=True)
class WrongResponseSolver(RecordingSolver):
    """Publishes a wrong response for one name."""

    name: str

    async def plan_records(self, challenges: Sequence[Challenge]) -> Sequence[ChallengeRecord]:
        return await self.solver.plan_records(
            [
                attrs.evolve(challenge, key_authorization="wrong")
                if challenge.identifier.value == self.name
                else challenge
                for challenge in challenges
            ]
        )


async def fail_validation_then_recover(ca: CaUnderTest, solver: ChallengeSolver, names: Sequence[str]) -> str:
    """Fail the validation of the last name, check that the next attempt succeeds, and return the failure's cause."""
    request = make_request(*names)
    record = Record()
    with pytest.raises(DomainValidationFailed) as caught:
        await issue(ca.issuer, request, solver, record=record)
    assert len(record.placed) == 1
    assert caught.value.problem is not None
    assert caught.value.problem.identifier == names[-1]
    assert caught.value.problem.detail in str(caught.value)
    if ca.explains_failed_validations:
        assert "no reason was given" not in str(caught.value)
    cause = classify_issuance_error(caught.value)
    assert not cause.allows_fallback
    assert leaf_matches_csr_key((await issue(ca.issuer, request, ca.solver, record=record)).chain, request.csr)
    assert record.placed[-1].url != record.placed[0].url
    return cause.name


async def test_wrong_response_for_one_name_fails_with_the_reason(ca: CaUnderTest) -> None:
    solver = WrongResponseSolver(ca.solver, name=ca.names[-1])
    assert await fail_validation_then_recover(ca, solver, ca.names) == CHALLENGE


async def test_missing_response_fails_with_the_reason(ca: CaUnderTest) -> None:
    assert await fail_validation_then_recover(ca, MemorySolver(type=ca.solver.type), ca.names[:1]) in {CHALLENGE, "dns"}


async def test_failed_order_is_not_resumed(ca: CaUnderTest) -> None:
    request = make_request(ca.names[0])
    record = Record()
    with pytest.raises(DomainValidationFailed):
        await issue(ca.issuer, request, WrongResponseSolver(ca.solver, name=ca.names[0]), record=record)
    await issue(ca.issuer, request, ca.solver, record=record, resume=record.placed[0])
    assert record.placed[-1].url != record.placed[0].url


async def test_solver_failure_keeps_its_cause_and_does_not_block_the_next_attempt(ca: CaUnderTest) -> None:
    request = make_request(ca.names[0])
    record = Record()
    with pytest.raises(DnsFailed):
        await issue(ca.issuer, request, MemorySolver(type=ca.solver.type, fails_to_present=True), record=record)
    await issue(ca.issuer, request, ca.solver, resume=PlacedOrder(record.placed[0].url))


async def test_order_that_the_ca_does_not_know_is_replaced(ca: CaUnderTest) -> None:
    record = Record()
    await issue(ca.issuer, make_request(ca.names[0]), ca.solver, record=record)
    unknown_order = PlacedOrder(record.placed[0].url[:-8] + "0" * 8)
    await issue(ca.issuer, make_request(ca.names[0]), ca.solver, resume=unknown_order)


async def test_order_that_was_finalized_with_another_key_is_replaced(ca: CaUnderTest) -> None:
    record = Record()
    await issue(ca.issuer, make_request(ca.names[0]), ca.solver, record=record)
    request = make_request(ca.names[0])
    issued = await issue(ca.issuer, request, ca.solver, resume=record.placed[0])
    assert leaf_matches_csr_key(issued.chain, request.csr)


async def test_challenge_type_that_is_not_offered_is_named(ca: CaUnderTest) -> None:
    with pytest.raises(IssuanceFailed, match=f"offers .*{ca.solver.type}.* but email-reply-00 is configured"):
        await issue(ca.issuer, make_request(ca.names[0]), MemorySolver(type="email-reply-00"))


async def test_rejected_csr_is_not_blamed_on_the_ca_or_the_challenge(ca: CaUnderTest) -> None:
    request = attrs.evolve(make_request(ca.names[0]), csr=make_request(ca.names[0], "127.0.80.10").csr)
    with pytest.raises(IssuanceFailed) as caught:
        await issue(ca.issuer, request, ca.solver)
    cause = classify_issuance_error(caught.value)
    assert (cause.name, cause.allows_fallback) == ("rejected", False), cause.sentence


async def test_revocation_of_a_foreign_certificate_fails(ca: CaUnderTest) -> None:
    with pytest.raises(IssuanceFailed):
        await ca.issuer.revoke_certificate(make_foreign_leaf())
