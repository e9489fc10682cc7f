from __future__ import annotations

import re
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress

import pytest
import trio
from structlog.testing import capture_logs

from acme_manager.agent.files.formats import build_base64_csr
from acme_manager.common.config.model import CommonConfig, DnsConfig
from acme_manager.common.errors import (
    AccountRefused,
    AcmeManagerError,
    AcmeProblemDocument,
    BudgetSpent,
    CertificateExists,
    DnsFailed,
    DomainValidationFailed,
    IssuanceFailed,
    IssuanceTimedOut,
    IssuerRateLimited,
    IssuerUnavailable,
    StorageUnavailable,
)
from acme_manager.common.ports.challenges import ChallengeRecord
from acme_manager.common.ports.issuance import IssuerMetadata, OrderRequest
from acme_manager.domain.certificates.certificate import Certificate, CertificateId
from acme_manager.domain.certificates.keys import KeyType, generate_private_key, key_to_pem
from acme_manager.domain.orders.causes import classify_issuance_error
from acme_manager.domain.orders.order import CaOrder
from acme_manager.server.services.orders.fallback import FailoverHistory
from tests.fakes.ca import MemoryCa
from tests.fakes.dns import MemoryLookup
from tests.fakes.storage import MemoryStorage
from tests.unit.server.issuance.harness import MemorySolver
from tests.unit.server.services.harness import ALICE, FixedClock, Harness, certificate_params, open_harness
from tests.unit.server.services.orders.fallback_ca import SECOND, failing, second_ca

ID = CertificateId("alice", "test", "example.com")


async def settled(harness: Harness) -> None:
    """Wait for the resumed order: an identical request joins it, or fails because the certificate exists."""
    with suppress(CertificateExists):
        await harness.certificates.request(ALICE, certificate_params())
    await harness.certificates.wait_for_order(ID)


BAD_CSR = IssuanceFailed("no country", AcmeProblemDocument("urn:ietf:params:acme:error:badCSR"))
CURABLE: Mapping[str, AcmeManagerError] = {
    "5xx": IssuerUnavailable("the CA answers 503"),
    "rate limit": IssuerRateLimited("too many", AcmeProblemDocument("urn:ietf:params:acme:error:rateLimited")),
    "our own budget": BudgetSpent("it would be refused", retry_after=60.0),
    "timeout": IssuanceTimedOut("not finished within 240 s"),
    "account": AccountRefused("it is deactivated"),
    "our own CSR": BAD_CSR,
    "internal error": IssuanceFailed("sorry", AcmeProblemDocument("urn:ietf:params:acme:error:serverInternal")),
}
NOT_CURABLE: Mapping[str, AcmeManagerError] = {
    "caa": IssuanceFailed("CAA forbids it", AcmeProblemDocument("urn:ietf:params:acme:error:caa")),
    "dns": IssuanceFailed("no record", AcmeProblemDocument("urn:ietf:params:acme:error:dns")),
    "our dns": DnsFailed("not written", server="192.0.2.53"),
    "storage": StorageUnavailable("sealed"),
    "rejected": IssuanceFailed("bad name", AcmeProblemDocument("urn:ietf:params:acme:error:rejectedIdentifier")),
}


@pytest.mark.exhaustive
@pytest.mark.parametrize("error", CURABLE.values(), ids=CURABLE)
async def test_fallback_ca_is_used_for_ca_specific_errors(error: AcmeManagerError) -> None:
    second = second_ca()
    async with open_harness(before=failing(error), fallback={"second": second}) as harness:
        stored = await harness.certificates.request(ALICE, certificate_params())
        assert len(second.placed) == 1
        certificate = stored.certificate
        assert (certificate.issuer, certificate.issued_by, certificate.id) == ("test", "second", ID)
        assert harness.state.certificates.get(ID.key) == certificate
        assert harness.services.activity.attempts.latest_attempts(ID)[0]["issuer"] == "second"
        assert harness.issuing.open_orders.records == {}
        await harness.removal.delete(certificate.id, revoke=True)
        assert len(second.revoked) == 1  # the issuing CA revokes it
        assert harness.ca.revoked == []


@pytest.mark.exhaustive
@pytest.mark.parametrize("error", NOT_CURABLE.values(), ids=NOT_CURABLE)
async def test_error_that_a_fallback_cannot_fix_is_raised(error: AcmeManagerError) -> None:
    second = second_ca()
    async with open_harness(before=failing(error), fallback={"second": second}) as harness:
        with pytest.raises(type(error), match=str(error)):
            await harness.certificates.request(ALICE, certificate_params())
        assert second.placed == []
        assert harness.services.activity.attempts.latest_attempts(ID)[0]["request"]["domain"] == "example.com"


async def test_dns_records_of_the_first_order_are_removed_before_the_fallback_order(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    class Sticky(MemorySolver):
        @asynccontextmanager
        async def present(self, records: Sequence[ChallengeRecord]) -> AsyncIterator[Sequence[ChallengeRecord]]:
            self.visible += records
            yield ()

    async def before_step(step: str) -> None:
        seen.append((step, len(solver.visible)))

    solver, seen, away = Sticky(), list[tuple[str, int]](), failing(IssuerUnavailable("away"), at="finalize")
    async with open_harness(before=away, fallback={"second": second_ca(before_step)}) as harness:
        monkeypatch.setattr(harness.base.issuers, "_dns_solver", lambda _name, _owner: solver)
        await harness.certificates.request(ALICE, certificate_params(dns_challenge="any"))
    assert ("order", 0) in seen


async def test_csr_rejection_is_returned_to_the_requester() -> None:
    second, csr = second_ca(), build_base64_csr(key_to_pem(generate_private_key(KeyType.EC256)), "example.com", "")
    async with open_harness(before=failing(BAD_CSR), fallback={"second": second}) as harness:
        with pytest.raises(IssuanceFailed, match="no country"):
            await harness.certificates.request(ALICE, certificate_params(csr=csr))
        assert second.placed == []


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("caa", "stands_in"),
    [
        ((), True),
        (('0 issue "test.test"', '0 issue "second.test"'), True),
        (('0 issue "test.test"',), False),
        (('0 issue "second.test; validationmethods=dns-01"',), False),
        (('0 issue "second.test; accounturi=https://second.test/acct/7"',), True),
        (('0 issue "second.test; accounturi=https://second.test/acct/8"',), False),
    ],
)
async def test_caa_records_must_allow_the_fallback_ca(caa: tuple[str, ...], stands_in: bool) -> None:
    second, lookup = second_ca(), MemoryLookup({"example.com CAA": caa})
    away = failing(IssuerUnavailable("away"))
    async with open_harness(before=away, fallback={"second": second}, lookup=lookup) as harness:
        if stands_in:
            assert (await harness.certificates.request(ALICE, certificate_params())).certificate.issued_by == "second"
        else:
            with pytest.raises(IssuerUnavailable, match="away"):
                await harness.certificates.request(ALICE, certificate_params())
        assert len(second.placed) == stands_in


async def test_failed_caa_lookup_prevents_fallback(
    autojump_clock: trio.testing.MockClock,
) -> None:
    second, lookup = second_ca(), MemoryLookup({})
    lookup.silent.add("example.com")
    away = failing(IssuerUnavailable("away"))
    async with open_harness(before=away, fallback={"second": second}, lookup=lookup) as harness:
        with pytest.raises(IssuerUnavailable, match="away"):
            await harness.certificates.request(ALICE, certificate_params())
        assert second.placed == []


@pytest.mark.exhaustive
async def test_fallbacks_are_tried_in_order_and_the_first_error_is_raised_if_all_fail() -> None:
    mute = second_ca(failing(IssuerUnavailable("no facts"), at="facts"))
    slow = second_ca(failing(IssuerUnavailable("slow")))
    good = second_ca()
    async with open_harness(
        before=failing(IssuerUnavailable("away")), fallback={"mute": mute, "slow": slow, "good": good}
    ) as harness:
        with capture_logs() as logs:
            assert (await harness.certificates.request(ALICE, certificate_params())).certificate.issued_by == "good"
        assert mute.placed == []
        assert [
            (entry["issuer"], entry.get("reason") or entry["error"])
            for entry in logs
            if "fallback CA" in entry["event"]
        ] == [
            ("mute", "no facts"),
            ("slow", "away"),
            ("good", "slow"),
        ]
    slow = second_ca(failing(IssuanceFailed("CAA", AcmeProblemDocument("urn:ietf:params:acme:error:caa"))))
    async with open_harness(before=failing(IssuerUnavailable("away")), fallback={"slow": slow}) as harness:
        with pytest.raises(IssuerUnavailable, match="away"):
            await harness.certificates.request(ALICE, certificate_params())


async def test_next_renewal_returns_to_the_primary_issuer() -> None:
    second = second_ca()
    async with open_harness(before=failing(IssuerUnavailable("away")), fallback={"second": second}) as harness:
        first = await harness.certificates.request(ALICE, certificate_params())
        assert first.certificate.issued_by == "second"
        changed = await harness.certificates.update(ALICE, certificate_params(san="www.example.com", revoke=True))
        assert changed.certificate.issued_by == ""
        assert len(harness.ca.placed) == 1
        assert len(second.revoked) == 1  # the old one, by the CA that issued it


async def test_ca_specific_options_are_not_sent_to_the_fallback() -> None:
    seen = []

    class Noting(MemoryCa):
        async def place_order(self, request: OrderRequest, deadline: float) -> CaOrder:
            seen.append((request.profile, request.days, request.replaces))
            return await super().place_order(request, deadline)

    second = Noting()
    second.said = IssuerMetadata(caa_identities=("letsencrypt.org",), profiles={"shared": ""}, account="a")
    away = [IssuerUnavailable("away")] * 3
    async with open_harness(before=failing(*away), fallback={"second": second}) as harness:
        stored = await harness.certificates.request(ALICE, certificate_params(profile="own", days=60))
        # The requested settings are unchanged.
        assert (stored.certificate.profile, stored.certificate.days) == (
            "own",
            60,
        )
        await harness.certificates.request(ALICE, certificate_params(profile="shared", name="other"))
        second.said = SECOND
        await harness.certificates.request(ALICE, certificate_params(days=60, name="third"))
    assert seen == [("", 0, ""), ("shared", 0, ""), ("", 60, "")]


async def test_next_leader_resumes_a_fallback_order_at_the_fallback_ca() -> None:
    storage, reached = MemoryStorage(FixedClock()), trio.Event()

    async def hang(step: str) -> None:
        await trio.lowlevel.checkpoint()
        if step == "validate" and not reached.is_set():
            reached.set()
            await trio.sleep_forever()

    second = second_ca(hang)
    async with open_harness(storage, fallback={"second": second}) as harness, trio.open_nursery() as nursery:
        await harness.certificates.request(ALICE, certificate_params())
        harness.ca._before = failing(IssuerUnavailable("away"))
        nursery.start_soon(harness.certificates.renew, ID, "a test")
        await reached.wait()
        nursery.cancel_scope.cancel()
    assert len(second.placed) == 1

    async with open_harness(storage, fallback={"second": second}) as harness:
        await settled(harness)
        assert second.resumed == second.placed
        assert {request.replaces for request in second.requests} == {""}  # it does not know what is to be replaced
        assert harness.ca.placed == harness.ca.resumed == []
        assert (await harness.certificates.get(ID)).certificate.issued_by == "second"
        assert harness.issuing.open_orders.records == {}
        assert await harness.issuing.open_orders.order_records.read_all() == []


async def test_failed_fallback_order_returns_to_the_primary_issuer() -> None:
    storage = MemoryStorage(FixedClock())
    second = second_ca(failing(*[IssuerUnavailable("gone, too")] * 2, at="finalize"))
    async with open_harness(storage, before=failing(IssuerUnavailable("away")), fallback={"second": second}) as harness:
        with pytest.raises(IssuerUnavailable, match="away"):
            await harness.certificates.request(ALICE, certificate_params(profile="own"))
    async with open_harness(storage, fallback={"second": second}) as harness:
        await harness.certificates.wait_for_order(ID)
        assert [request.profile for request in harness.ca.requests] == ["own"]
        assert len(second.resumed) == 1
        assert (await harness.certificates.get(ID)).certificate.issued_by == ""
        assert len(harness.ca.placed) == 1


async def test_order_at_a_removed_fallback_is_abandoned() -> None:
    storage = MemoryStorage(FixedClock())
    second = second_ca(failing(IssuerUnavailable("gone, too"), at="finalize"))
    async with open_harness(storage, before=failing(IssuerUnavailable("away")), fallback={"second": second}) as harness:
        with pytest.raises(IssuerUnavailable, match="away"):
            await harness.certificates.request(ALICE, certificate_params())
    async with open_harness(storage, load=False) as harness:
        (record,) = await harness.issuing.open_orders.load()
        assert record.ordered.issuer == "second"
        harness.jobs.start_admitting()
        harness.state.announce_load_complete(harness.cluster.get_latest_stamp())
        stored = await harness.certificates.request(ALICE, certificate_params(san="www.example.com"))
        assert stored.certificate.issued_by == ""
        assert await harness.issuing.open_orders.order_records.read_all() == []


async def test_removed_issuer_has_no_fallback() -> None:
    async with open_harness() as harness:
        left = Certificate(owner="alice", issuer="gone", domain="example.com")
        assert (
            await harness.issuing.runner.fallback.next_fallback_request(
                IssuerUnavailable("away"), left, FailoverHistory({"gone"})
            )
            is None
        )


async def test_primary_issuer_timeout_leaves_time_for_the_fallback(
    autojump_clock: trio.testing.MockClock,
) -> None:
    async def hang(step: str) -> None:
        if step == "finalize":
            await trio.sleep_forever()

    second = second_ca()
    async with open_harness(before=hang, common=CommonConfig(cert_timeout=30), fallback={"second": second}) as harness:
        began = trio.current_time()
        stored = await harness.certificates.request(ALICE, certificate_params())
        assert stored.certificate.issued_by == "second"
        assert trio.current_time() - began == pytest.approx(30, abs=1)


ACCOUNT = "https://ca.test/acct/7"
CAS_WORDS = "While processing CAA for example.com: CAA record for example.com prevents issuance"


def refusing(problem: AcmeProblemDocument) -> Callable[[str], Awaitable[None]]:
    async def refuse(step: str) -> None:
        await trio.lowlevel.checkpoint()
        if step == "order":
            raise DomainValidationFailed(problem.detail, problem)

    return refuse


async def refused(record: str, *, silent: bool = False) -> str:
    """Return the error that a caller gets when the CA refuses because of CAA records."""
    lookup = MemoryLookup({"example.com CAA": [record]})
    lookup.silent |= {"example.com"} if silent else set()
    ca = MemoryCa(refusing(forbidden := AcmeProblemDocument("urn:ietf:params:acme:error:caa", CAS_WORDS)))
    ca.said = IssuerMetadata(caa_identities=("ca.test",), account=ACCOUNT)
    async with open_harness(ca=ca, lookup=lookup) as harness:
        with pytest.raises(IssuanceFailed) as caught:
            await harness.certificates.request(ALICE, certificate_params())
    assert caught.value.problem == forbidden
    is_diagnosed = str(caught.value) != CAS_WORDS
    assert classify_issuance_error(caught.value).runbook_key == ("CAA record" if is_diagnosed else "")
    return str(caught.value)


@pytest.mark.parametrize(
    ("parameter", "reason", "better"),
    [
        (
            "accounturi=https://ca.test/acct/6",
            f"is for a different ACME account than this server's ({ACCOUNT})",
            ACCOUNT,
        ),
        ("validationmethods=dns-01", "does not allow the validation method http-01", "validationmethods=http-01"),
    ],
)
async def test_caa_error_names_the_blocking_record_and_suggests_a_fix(parameter: str, reason: str, better: str) -> None:
    message = await refused(f'0 issue "ca.test; {parameter}"')
    assert f'{parameter}" at example.com {reason}; add the record: example.com. CAA 0 issue "ca.test; ' in message
    assert message.startswith(CAS_WORDS)
    assert message.endswith(f'{better}"')


async def test_ca_error_is_unchanged_if_own_caa_check_finds_nothing(
    autojump_clock: trio.testing.MockClock,
) -> None:
    assert await refused('0 issue "ca.test"') == CAS_WORDS
    assert await refused('0 issue "other.test"', silent=True) == CAS_WORDS


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("left", "ask_authoritative", "expected"), [(8, True, True), (7, True, False), (8, False, False)]
)
async def test_error_suggests_stale_dns_records(left: int, ask_authoritative: bool, expected: bool) -> None:
    message = "Incorrect TXT record (and more) found at _acme-challenge.example.com"
    ca = MemoryCa(refusing(AcmeProblemDocument("urn:ietf:params:acme:error:unauthorized", message)))
    lookup = MemoryLookup({"_acme-challenge.example.com TXT": [f'"{number}"' for number in range(left)]})
    lookup.get_query_settings = lambda _name: DnsConfig(ask_authoritative=ask_authoritative)  # type: ignore[method-assign]
    async with open_harness(ca=ca, lookup=lookup) as harness:
        with pytest.raises(IssuanceFailed) as caught:
            await harness.certificates.request(ALICE, certificate_params(dns_challenge="kvring"))
    assert str(caught.value).endswith(message) is not expected
    counts = re.findall(r"_acme-challenge.example.com has (\d+) other TXT records", str(caught.value))
    assert counts == (["8"] if expected else [])
    assert (classify_issuance_error(caught.value).runbook_key == "stale TXT records") is expected


async def test_resumed_renewal_still_names_the_replaced_certificate() -> None:
    async def before(step: str) -> None:
        await trio.lowlevel.checkpoint()
        if away and step == "finalize":
            raise IssuerUnavailable("away")

    ca, away = MemoryCa(before), False
    async with open_harness(ca=ca) as harness:
        first = await harness.certificates.request(ALICE, certificate_params())
        away = True
        with pytest.raises(IssuerUnavailable):
            await harness.certificates.renew(ID, "due")
        away = False
        await harness.certificates.renew(ID, "due")
    assert [request.replaces for request in ca.requests] == ["", first.cert, first.cert]
    assert len(ca.resumed) == 1


@pytest.mark.parametrize("has_address", [False, True])
async def test_dns_error_of_http_challenge_advises_a_missing_address_record(has_address):
    ca = MemoryCa(refusing(AcmeProblemDocument("urn:ietf:params:acme:error:dns", "NXDOMAIN")))
    lookup = MemoryLookup({"example.com A": ["192.0.2.1"]} if has_address else {})
    async with open_harness(ca=ca, lookup=lookup) as harness:
        with pytest.raises(DomainValidationFailed) as caught:
            await harness.certificates.request(ALICE, certificate_params(http_challenge="kvring"))
    assert classify_issuance_error(caught.value).runbook_key == ("CA lookup" if has_address else "no address")
