"""Actions that return as soon as their job has started."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence

import attrs
import pytest
import trio
import trio.testing

from acme_manager.common.config.model import CommonConfig
from acme_manager.common.errors import (
    CertificateExists,
    CertificateNotFound,
    InvalidRequest,
    IssuanceFailed,
    NameNotAllowed,
    NotLeader,
    OperationInProgress,
    RateLimited,
)
from acme_manager.domain.access.filter import ALL_CERTIFICATES, CertificateAccessFilter
from acme_manager.domain.access.token import COMBINABLE_SCOPES, Token, hash_secret
from acme_manager.domain.certificates.certificate import CertificateId
from acme_manager.domain.request_bodies import RevocationReason
from tests.unit.server.services.harness import ALICE, Harness, certificate_params, open_harness

EXAMPLE = CertificateId("alice", "test", "example.com")
LIMITED = CommonConfig(rate_limit_enabled=True, rate_limit_window=3600, rate_limit_max_requests=1)
NARROW = attrs.evolve(ALICE, domains=("example.org",))
BOB = Token(id="t-bob", token_hash=hash_secret("s"), username="bob", scope=COMBINABLE_SCOPES)


def held(step: str, go: trio.Event) -> Callable[[str], Awaitable[None]]:
    async def before(reached: str) -> None:
        if reached == step:
            await go.wait()

    return before


async def settle(harness: Harness) -> None:
    await trio.testing.wait_all_tasks_blocked()
    assert harness.jobs.running_keys() == []


def outcomes(harness: Harness) -> list[tuple[str, str]]:
    return [(attempt["outcome"], attempt["reason"]) for attempt in harness.certificates.get_attempts(EXAMPLE)]


async def test_a_request_is_shown_as_under_way_as_soon_as_it_has_begun() -> None:
    go = trio.Event()
    async with open_harness(before=held("order", go)) as harness:
        assert await harness.certificates.begin_request(ALICE, certificate_params(domain="EXAMPLE.com")) == EXAMPLE
        assert outcomes(harness) == [("running", "requested")]
        assert await harness.certificates.begin_request(ALICE, certificate_params()) == EXAMPLE  # joins
        with pytest.raises(OperationInProgress):
            await harness.certificates.begin_request(ALICE, certificate_params(san="www.example.com"))
        go.set()
        await settle(harness)
        assert outcomes(harness) == [("issued", "requested")]
        assert len(harness.ca.placed) == 1
        assert [certificate.id for certificate in harness.certificates.list(ALL_CERTIFICATES)] == [EXAMPLE]


async def test_invalid_request_fails_immediately_and_starts_no_job() -> None:
    async with open_harness() as harness:
        certificates = harness.certificates
        await certificates.request(ALICE, certificate_params())
        calls: Sequence[tuple[type[Exception], Callable[[], Awaitable[object]]]] = (
            (CertificateExists, lambda: certificates.begin_request(ALICE, certificate_params())),
            (InvalidRequest, lambda: certificates.begin_request(ALICE, certificate_params(name="n", issuer="no such"))),
            (NameNotAllowed, lambda: certificates.begin_request(NARROW, certificate_params(name="n"))),
            (NameNotAllowed, lambda: certificates.begin_renewal(NARROW, EXAMPLE)),
            (CertificateNotFound, lambda: certificates.begin_renewal(BOB, EXAMPLE)),
            (CertificateNotFound, lambda: certificates.begin_update(BOB, certificate_params())),
            (
                CertificateNotFound,
                lambda: harness.removal.delete(CertificateId("alice", name="n"), revoke=True, wait=False),
            ),
        )
        for refused, call in calls:
            with pytest.raises(refused):
                await call()
        await settle(harness)
        assert len(harness.ca.placed) == 1
        assert outcomes(harness) == [("issued", "requested")]


async def test_rate_limit_fails_immediately_and_joining_a_job_needs_no_slot() -> None:
    go = trio.Event()
    async with open_harness(common=LIMITED, before=held("order", go)) as harness:
        await harness.certificates.begin_request(ALICE, certificate_params())
        await trio.testing.wait_all_tasks_blocked()  # it has taken the only slot
        await harness.certificates.begin_request(ALICE, certificate_params())
        go.set()
        await settle(harness)
        with pytest.raises(RateLimited):
            await harness.certificates.begin_renewal(ALICE, EXAMPLE)
        await harness.certificates.begin_renewal(None, EXAMPLE)
        await settle(harness)
        assert outcomes(harness) == [("issued", "requested by an administrator"), ("issued", "requested")]


async def test_metadata_changes_apply_immediately_and_other_changes_place_an_order() -> None:
    async with open_harness() as harness:
        await harness.certificates.request(ALICE, certificate_params())
        await harness.certificates.begin_update(ALICE, certificate_params(labels="team=web"))
        assert harness.certificates.get_metadata(EXAMPLE).labels == "team=web"
        await harness.certificates.begin_update(ALICE, certificate_params(san="www.example.com"))
        assert outcomes(harness)[0] == ("running", "requested")
        await settle(harness)
        assert harness.certificates.get_metadata(EXAMPLE).san == "www.example.com"


async def test_error_of_an_unawaited_job_is_recorded_in_the_attempts() -> None:
    async def fail(_step: str) -> None:
        raise IssuanceFailed("the CA says no")

    async with open_harness(before=fail) as harness:
        await harness.certificates.begin_request(ALICE, certificate_params())
        await settle(harness)
        (noted,) = harness.certificates.get_attempts(EXAMPLE)
        assert (noted["outcome"], noted["error"]) == ("failed", "the CA says no")


async def test_a_deletion_is_done_on_return_unless_the_ca_has_to_revoke_first() -> None:
    async with open_harness() as harness:
        await harness.certificates.request(ALICE, certificate_params())
        await harness.removal.delete(EXAMPLE, revoke=False, wait=False)  # its certificate stays valid
        assert harness.certificates.list(CertificateAccessFilter("alice")) == []

        await harness.certificates.request(ALICE, certificate_params())
        revoke = harness.ca.revoke_certificate

        async def refuse(_certificate: str, _reason: int | None = None, **_more: object) -> None:
            raise IssuanceFailed("not now")

        harness.ca.revoke_certificate = refuse  # type: ignore[method-assign, assignment]
        await harness.removal.delete(EXAMPLE, revoke=True, reason=RevocationReason.keyCompromise, wait=False)
        await settle(harness)
        assert outcomes(harness)[0][0] == "issued"  # a revocation is no order
        reasons = [follow_up.reason for follow_up in harness.base.follow_ups.list_open().values()]
        assert [reason.endswith("not now") for reason in reasons] == [True, True]  # its predecessor had the names
        assert harness.certificates.list(CertificateAccessFilter("alice")) != []

        harness.ca.revoke_certificate = revoke  # type: ignore[method-assign]
        await harness.removal.delete(EXAMPLE, revoke=True, wait=False)
        await settle(harness)
        assert outcomes(harness)[0] == ("deleted", "revocation and deletion")
        assert len(harness.base.follow_ups.list_open()) == 1
        # The certificate that was deleted first has another identity, and stays valid.
        assert [step["step"] for step in harness.certificates.get_attempts(EXAMPLE)[0]["steps"]] == ["revoked"]
        assert harness.certificates.list(CertificateAccessFilter("alice")) == []


async def test_follower_starts_no_job(autojump_clock: trio.testing.MockClock) -> None:
    async with open_harness(lead=False) as harness:
        with pytest.raises(NotLeader):
            await harness.certificates.begin_request(ALICE, certificate_params())
        assert harness.issuing.attempts.latest_attempts(EXAMPLE) == []
