from __future__ import annotations

import base64
import itertools
import threading
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from pathlib import Path

import attrs
import pytest
import trio
import trio.testing
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding
from msgspec.structs import replace
from structlog.testing import capture_logs

from acme_manager.common.config.model import CommonConfig
from acme_manager.common.errors import (
    AccountRefused,
    AcmeProblemDocument,
    CertificateExists,
    CertificateNotFound,
    InvalidRequest,
    IssuanceFailed,
    IssuanceTimedOut,
    IssuerUnavailable,
    NameNotAllowed,
    OperationInProgress,
    RecordTooLarge,
    StillStarting,
    StorageUnavailable,
)
from acme_manager.common.ports.issuance import IssuanceStep
from acme_manager.domain.access.filter import ALL_CERTIFICATES, CertificateAccessFilter
from acme_manager.domain.certificates.certificate import Certificate, CertificateId, StoredCertificate
from acme_manager.domain.certificates.keys import (
    KeyType,
    PrivateKey,
    generate_private_key,
    leaf_matches_csr_key,
    split_chain,
)
from acme_manager.domain.request_bodies import RenewParams, RevocationReason
from acme_manager.server.services.activity.attempts import REMOVED
from tests.fakes.ca import MemoryCa
from tests.fakes.clock import elapsed
from tests.fakes.single_node import SingleNode
from tests.fakes.storage import MemoryStorage
from tests.support.expected_errors import raises_invalid_field
from tests.unit.server.issuance.harness import make_request
from tests.unit.server.services.certificates.helpers import csr_for
from tests.unit.server.services.harness import (
    ALICE,
    NOW,
    FixedClock,
    Harness,
    certificate_params,
    open_harness,
    preflight,
)

KEY = "certificates/alice/test/example.com"
ORDERS = "certificates/.acme-manager/orders"
EXAMPLE = CertificateId("alice", "test", "example.com")


class Killed(BaseException):
    """Simulates kill -9: no handler in the product may catch it."""


def _away_from(step: str, order: int) -> Callable[[str], Awaitable[None]]:
    """Return a `before` hook that makes the CA unavailable at that step, from the given order on."""
    times = itertools.count(1)

    async def before(at: str) -> None:
        if at == step and next(times) >= order:
            raise IssuerUnavailable("away")

    return before


def _files_in(folder: Path) -> Sequence[Path]:
    return [path for path in folder.rglob("*") if path.is_file() and not path.name.startswith("audit-")]


async def _sealed(_key: str) -> None:
    raise StorageUnavailable("sealed")


async def _leave_challenge(storage: MemoryStorage, cluster: SingleNode) -> None:
    """Leave the only order's challenge responses in place, as a crashed process does."""
    (path,) = await storage.list(ORDERS)
    for trace in ((await storage.get(path)).value or {})["order_traces"]:
        cluster.put(f"challenge/{trace['token']}", trace["answer"].encode())


async def _after_a_change_of_leader(harness: Harness) -> Sequence[Certificate]:
    """Return the certificates that exist after the next leader has resumed the open orders at a working CA."""
    async with open_harness(harness.storage) as following:
        await trio.testing.wait_all_tasks_blocked()
        return following.certificates.list(ALL_CERTIFICATES)


async def test_request_without_a_csr_stores_the_generated_key() -> None:
    async with open_harness() as harness:
        stored = await harness.certificates.request(ALICE, certificate_params(san="www.example.com"))
        assert "PRIVATE KEY" in stored.private_key
        assert stored.certificate.expires == "2027-02-22 12:00:00 +0000 UTC"
        assert stored.certificate.encryption == "ECDSA-256"
        assert await harness.certificates.get(stored.certificate.id) == stored
        assert (await harness.storage.get(KEY)).version == 1
        assert await harness.storage.list(ORDERS) == []


async def test_a_request_with_a_csr_keeps_no_key() -> None:
    async with open_harness() as harness:
        csr = csr_for("example.com")
        stored = await harness.certificates.request(ALICE, certificate_params(csr=csr))
        assert stored.private_key == ""
        assert stored.certificate.csr == csr
        assert leaf_matches_csr_key(
            stored.cert, x509.load_pem_x509_csr(base64.b64decode(csr)).public_bytes(Encoding.DER)
        )


async def test_the_chain_is_in_the_certificate_only_when_bundled() -> None:
    async with open_harness() as harness:
        bundled = await harness.certificates.request(ALICE, certificate_params(bundle=True))
        plain = await harness.certificates.request(ALICE, certificate_params(name="plain"))
    assert bundled.cert.count("BEGIN CERTIFICATE") == 3
    assert plain.cert.count("BEGIN CERTIFICATE") == 1
    assert plain.ca_issuer.count("BEGIN CERTIFICATE") == bundled.ca_issuer.count("BEGIN CERTIFICATE") == 2


async def test_certificate_truncated_to_ca_expiry_is_reported() -> None:
    async with open_harness() as harness:
        with capture_logs() as logs:
            await harness.certificates.request(ALICE, certificate_params())
            harness.ca.own_end = NOW + harness.ca.lifetime
            await harness.certificates.request(ALICE, certificate_params(name="short"))
    warnings = [
        (entry["key"], entry["issuer"], entry["alerted_as"]) for entry in logs if entry["log_level"] == "warning"
    ]
    assert warnings == [("alice/short", "test", "profile")]


async def test_slow_key_generation_does_not_block_other_tasks(monkeypatch: pytest.MonkeyPatch) -> None:
    threads = []

    def make(_key_type: KeyType) -> PrivateKey:
        threads.append(threading.current_thread())
        return generate_private_key(KeyType.EC256)

    monkeypatch.setattr("acme_manager.server.services.orders.key_reuse.generate_private_key", make)
    async with open_harness() as harness:
        await harness.certificates.request(ALICE, certificate_params(key_type="rsa4096"))
    assert len(threads) == 1
    assert threads[0] is not threading.current_thread()


async def test_existing_certificate_is_not_ordered_again() -> None:
    async with open_harness() as harness:
        await harness.certificates.request(ALICE, certificate_params())
        with pytest.raises(CertificateExists):
            await harness.certificates.request(ALICE, certificate_params())
        assert len(harness.ca.placed) == 1


async def test_identical_concurrent_requests_place_one_order() -> None:
    results: list[StoredCertificate] = []
    async with open_harness() as harness:

        async def ask() -> None:
            results.append(await harness.certificates.request(ALICE, certificate_params()))

        async with trio.open_nursery() as nursery:
            for _ in range(3):
                nursery.start_soon(ask)
        assert len(harness.ca.placed) == 1
    assert results[0] == results[1] == results[2]


async def test_another_request_for_a_certificate_under_way_is_refused() -> None:
    go = trio.Event()

    async def before(_step: str) -> None:
        await go.wait()

    async with open_harness(before=before) as harness, trio.open_nursery() as nursery:
        nursery.start_soon(harness.certificates.request, ALICE, certificate_params())
        await trio.testing.wait_all_tasks_blocked()
        with pytest.raises(OperationInProgress):
            await harness.certificates.request(ALICE, certificate_params(san="other.example.com"))
        go.set()


async def test_steps_are_reported_in_order() -> None:
    steps: list[IssuanceStep] = []
    async with open_harness() as harness:
        with harness.services.activity.progress.watch_steps(lambda _id, step: steps.append(step)):
            await harness.certificates.request(ALICE, certificate_params())
    assert steps == [
        IssuanceStep.ORDERED,
        IssuanceStep.PRESENTED,
        IssuanceStep.VALIDATED,
        IssuanceStep.FINALIZED,
        IssuanceStep.ISSUED,
        IssuanceStep.STORED,
    ]


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("changes", "where", "text"),
    [
        ({"issuer": ""}, "issuer", "missing 'issuer' and/or 'domain' parameter"),
        ({"domain": ""}, "domain", "missing 'issuer' and/or 'domain' parameter"),
        ({"issuer": "tesst"}, "issuer", "must be one of [bare test]; did you mean 'test'?"),
        ({"http_challenge": "bultin"}, "http_challenge", "webroot, memcached, s3; did you mean 'builtin'?"),
        ({"issuer": "nope"}, "issuer", "invalid issuer 'nope' must be one of [bare test]"),
        ({"name": "a/b"}, "name", "invalid 'name' parameter: name \"a/b\" must not contain a path separator"),
        ({"name": ".."}, "name", "must not contain a parent directory reference"),
        ({"name": "metadata"}, "name", "is reserved for an API route"),
        ({"domain": "a..b"}, "domain", "contains an empty label"),
        ({"renewal_days": "30-20"}, "renewal_days", "could not be higher than"),
        ({"days": 20, "renewal_days": "20"}, "renewal_days", "'renewal_days' (20) should be lower than 'days' (20)"),
        ({"renewal_days": "soon"}, "renewal_days", "'soon' must be whole numbers of days, as in '30' or '20-30'"),
        ({"days": -1}, "days", "must not be negative"),
        ({"dns_challenge": "x", "http_challenge": "y"}, "dns_challenge", "are mutually exclusive"),
        ({"labels": "a-b=c"}, "labels", "invalid Label Name 'a-b'"),
        ({"csr": "!"}, "csr", "invalid 'csr' parameter, bad format"),
        ({"key_type": "DSA"}, "key_type", "is not one of RSA2048"),
        ({"issuer": "bare"}, "dns_challenge", "issuer 'bare' has no default challenge"),
        ({"http_challenge": "ftp"}, "http_challenge", "unknown http_challenge 'ftp'"),
        ({"domain": "*.example.com"}, "http_challenge", "a wildcard requires dns-01"),
        ({"domain": "192.0.2.1", "dns_challenge": "x"}, "dns_challenge", "an IP address, which dns-01 can't validate"),
        ({"domain": "a." * 120 + "example", "dns_challenge": "x"}, "dns_challenge", "is too long for dns-01"),
    ],
)
async def test_invalid_request_error_names_field_and_reason(changes: dict[str, object], where: str, text: str) -> None:
    async with open_harness() as harness:
        with pytest.raises(InvalidRequest) as refused:
            await harness.certificates.request(ALICE, certificate_params(**changes))
        assert refused.value.where == where
        assert text in str(refused.value)
        assert harness.ca.placed == []


async def test_all_validation_errors_are_reported_together() -> None:
    async with open_harness() as harness:
        with pytest.raises(InvalidRequest) as refused:
            await harness.certificates.request(ALICE, certificate_params(domain="a..b", labels="1=2", renewal_days="x"))
    assert [error.where for error in refused.value.validation_errors] == ["domain", "renewal_days", "labels"]


async def test_a_csr_for_other_names_is_refused() -> None:
    async with open_harness() as harness:
        with pytest.raises(InvalidRequest, match="CSR Domains should match 'SAN' parameter"):
            await harness.certificates.request(ALICE, certificate_params(csr=csr_for("example.com", "evil.example")))
        with pytest.raises(InvalidRequest, match="CSR Common Name should match 'domain'"):
            await harness.certificates.request(ALICE, certificate_params(csr=csr_for("evil.example")))


async def test_server_made_keys_can_be_forbidden() -> None:
    async with open_harness(common=CommonConfig(server_managed_keys=False)) as harness:
        with raises_invalid_field("csr"):
            await harness.certificates.request(ALICE, certificate_params())


async def test_the_allow_lists_of_a_token_hold_for_every_name() -> None:
    narrow = attrs.evolve(ALICE, domains=("*.example.com",), issuers=("te*",))
    async with open_harness() as harness:
        await harness.certificates.request(narrow, certificate_params(domain="www.example.com", san="a.b.example.com"))
        with pytest.raises(NameNotAllowed, match=r"may not request: example\.com, other\.example"):
            await harness.certificates.request(narrow, certificate_params(san="x.example.com,other.example"))
        with pytest.raises(
            NameNotAllowed, match=r"may not request: www\.exmaple\.com; did you mean 'www\.example\.com'"
        ):
            await harness.certificates.request(narrow, certificate_params(domain="www.exmaple.com"))
        with pytest.raises(NameNotAllowed, match="may not use issuer 'test'"):
            await harness.certificates.request(attrs.evolve(ALICE, issuers=("prod",)), certificate_params())


async def test_a_unicode_name_is_found_under_any_spelling() -> None:
    async with open_harness() as harness:
        stored = await harness.certificates.request(ALICE, certificate_params(domain="Bücher.example"))
        assert stored.certificate.domain == "xn--bcher-kva.example"
        for spelling in ("Bücher.example", "XN--BCHER-KVA.example"):
            assert await harness.certificates.get(replace(stored.certificate.id, domain=spelling)) == stored


async def test_short_lifetime_is_allowed_with_a_longer_renewal_window() -> None:
    async with open_harness() as harness:
        stored = await harness.certificates.request(ALICE, certificate_params(days=6))
        assert stored.certificate.days == 6


async def test_metadata_change_places_no_order() -> None:
    async with open_harness() as harness:
        first = await harness.certificates.request(ALICE, certificate_params())
        second = await harness.certificates.update(ALICE, certificate_params(labels="env=prod", renewal_days="5-6"))
        assert len(harness.ca.placed) == 1
        assert second.cert == first.cert
        assert second.private_key == first.private_key
        assert second.certificate.labels == "env=prod"
        assert second.certificate.renewal_date > first.certificate.renewal_date
        assert (await harness.storage.get(KEY)).version == 2


@pytest.mark.exhaustive
@pytest.mark.parametrize("revoke", [False, True])
async def test_name_change_reissues_and_then_revokes_if_requested(revoke: bool) -> None:
    async with open_harness() as harness:
        first = await harness.certificates.request(ALICE, certificate_params())
        with capture_logs() as logs:
            second = await harness.certificates.update(ALICE, certificate_params(san="www.example.com", revoke=revoke))
        assert "warning" not in {entry["log_level"] for entry in logs}
        assert second.cert != first.cert
        assert second.private_key != first.private_key
        assert harness.ca.revoked == ([(first.cert, 4)] if revoke else [])
        assert await harness.storage.list(ORDERS) == []


async def test_update_previews_its_changes_and_revokes_with_the_given_reason() -> None:
    async with open_harness() as harness:
        csr = csr_for("example.com")
        first = await harness.certificates.request(ALICE, certificate_params(csr=csr))
        same, leaked = certificate_params(csr=csr, labels="env=prod"), {"revoke": True, "reason": "keyCompromise"}
        assert harness.certificates.find_changes_requiring_reissue(ALICE, same) == []
        assert harness.certificates.find_changes_requiring_reissue(
            ALICE, certificate_params(san="www.example.com")
        ) == [
            "csr",
            "san",
        ]
        with raises_invalid_field("reason"):
            await harness.certificates.update(ALICE, certificate_params(reason="superseded"))
        with pytest.raises(InvalidRequest, match="the compromised key"):
            await harness.certificates.update(ALICE, certificate_params(csr=csr, days=30, **leaked))
        await harness.certificates.update(ALICE, certificate_params(**leaked))
        assert harness.ca.revoked == [(first.cert, RevocationReason.keyCompromise)]


async def test_compromised_key_is_refused_for_every_requester() -> None:
    async with open_harness() as harness:
        key = generate_private_key(KeyType.EC256)
        leaked = csr_for("example.com", key=key)
        for params in (
            certificate_params(csr=leaked),
            certificate_params(csr=leaked, name="renewed"),
            certificate_params(name="other"),
        ):
            await harness.certificates.request(ALICE, params)
        await harness.removal.delete(EXAMPLE, revoke=True, reason=RevocationReason.keyCompromise)
        for ask, argument in (
            (harness.certificates.request, certificate_params(csr=csr_for("example.com", key=key))),
            (harness.certificates.update, certificate_params(csr=csr_for("example.com", key=key), name="other")),
        ):
            with pytest.raises(InvalidRequest, match="revoked for keyCompromise"):
                await ask(ALICE, argument)
            findings = await preflight(harness).check_request(ALICE, argument)
            assert [
                result.detail
                for result in findings
                if result.check == "key" and result.ok is False and "keyCompromise" in result.detail
            ]
        with pytest.raises(InvalidRequest, match="compromised"):
            await harness.certificates.renew(CertificateId("alice", name="renewed"), "due")
        await harness.certificates.update(ALICE, certificate_params(csr=leaked, name="renewed", labels="env=prod"))


async def test_equivalent_key_type_spelling_does_not_reissue() -> None:
    async with open_harness() as harness:
        await harness.certificates.request(ALICE, certificate_params(key_type="ec256"))
        for same in ("EC256", ""):
            assert harness.certificates.find_changes_requiring_reissue(ALICE, certificate_params(key_type=same)) == []
        assert harness.certificates.find_changes_requiring_reissue(ALICE, certificate_params(key_type="EC384")) == [
            "key_type"
        ]


async def test_equivalent_name_spelling_does_not_reissue() -> None:
    async with open_harness() as harness:
        first = await harness.certificates.request(ALICE, certificate_params(san="www.example.com; shop.example.com"))
        assert first.certificate.san == "www.example.com,shop.example.com"
        pasted = certificate_params(domain=" https://Example.com/ ", san="“shop.example.com.”\nwww.example.com")
        assert harness.certificates.find_changes_requiring_reissue(ALICE, pasted) == []
        second = await harness.certificates.update(ALICE, pasted)
        assert (second.cert, second.certificate.san) == (first.cert, first.certificate.san)

        # The Go program stored names as they were typed.
        harness.state.publish_certificate(
            replace(first.certificate, name="shop", domain="Example.COM", san="www.Example.com")
        )
        assert (
            harness.certificates.find_changes_requiring_reissue(
                ALICE, certificate_params(name="shop", san="www.example.com")
            )
            == []
        )
        assert harness.certificates.find_changes_requiring_reissue(
            ALICE, certificate_params(name="shop", domain="www.example.com")
        ) == ["domain"]


async def test_a_failed_update_leaves_the_old_certificate_unrevoked() -> None:
    async def before(step: str) -> None:
        if step == "validate" and len(harness.ca.placed) > 1:
            raise IssuanceFailed("no")

    async with open_harness(before=before) as harness:
        first = await harness.certificates.request(ALICE, certificate_params())
        with pytest.raises(IssuanceFailed):
            await harness.certificates.update(ALICE, certificate_params(san="www.example.com", revoke=True))
        assert (
            "request" not in harness.services.activity.attempts.latest_attempts(EXAMPLE)[0]
        )  # the certificate shows it
        assert harness.ca.revoked == []
        assert await harness.certificates.get(first.certificate.id) == first
        assert await harness.storage.list(ORDERS) == []


async def test_failed_revocation_is_retried_regardless_of_later_orders(
    autojump_clock: trio.testing.MockClock,
) -> None:
    down = True

    async def before(step: str) -> None:
        if step == "revoke" and down:
            raise IssuerUnavailable("away")

    async with open_harness(before=before) as harness:
        first = await harness.certificates.request(ALICE, certificate_params())
        await harness.certificates.update(ALICE, certificate_params(san="www.example.com", revoke=True))
        assert (harness.ca.revoked, harness.issuing.open_orders.pending_revocation_count) == ([], 1)
        down = False
        await harness.certificates.update(ALICE, certificate_params(san="www2.example.com"))
        await trio.sleep(600)
        await harness.issuing.open_orders.revocations.run_once()
        assert harness.ca.revoked == [(first.cert, 4)]
        assert await harness.storage.list(ORDERS) == []


@pytest.mark.parametrize("error", [IssuerUnavailable("away"), StorageUnavailable("the account can't be read")])
async def test_order_record_is_retained_while_the_issuer_is_unavailable(error: Exception) -> None:
    failing = True

    async def before(step: str) -> None:
        if step == "finalize" and failing:
            raise error

    async with open_harness(before=before) as harness:
        with pytest.raises(type(error)):
            await harness.certificates.request(ALICE, certificate_params())
        assert len(await harness.storage.list(ORDERS)) == 1
        failing = False
        await harness.certificates.request(ALICE, certificate_params())
        assert harness.ca.resumed == harness.ca.placed
        assert await harness.storage.list(ORDERS) == []


async def test_update_of_a_missing_certificate_is_not_found() -> None:
    async with open_harness() as harness:
        with pytest.raises(CertificateNotFound):
            await harness.certificates.update(ALICE, certificate_params())


async def test_a_named_certificate_may_change_issuer_and_domain() -> None:
    async with open_harness() as harness:
        first = await harness.certificates.request(ALICE, certificate_params(name="web"))
        second = await harness.certificates.update(ALICE, certificate_params(name="web", domain="example.org"))
        assert first.certificate.id.key == second.certificate.id.key == "alice/web"
        assert harness.certificates.list(CertificateAccessFilter("alice")) == [second.certificate]


async def test_a_deleted_certificate_is_gone_and_can_be_requested_again() -> None:
    async with open_harness() as harness:
        first = await harness.certificates.request(ALICE, certificate_params())
        await harness.removal.delete(first.certificate.id, revoke=True)
        assert harness.ca.revoked == [(first.cert, None)]
        with pytest.raises(CertificateNotFound):
            await harness.certificates.get(first.certificate.id)
        with pytest.raises(CertificateNotFound):
            await harness.removal.delete(first.certificate.id, revoke=False)
        assert harness.certificates.list(CertificateAccessFilter("alice")) == []
        await harness.certificates.request(ALICE, certificate_params())
        assert (await harness.storage.get(KEY)).version == 2


@pytest.mark.exhaustive
@pytest.mark.parametrize("revoke", [False, True])
async def test_a_deleted_certificate_does_not_come_back_with_the_next_leader(
    revoke: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with open_harness(before=_away_from("finalize", 3)) as harness:
        await harness.certificates.request(ALICE, certificate_params())
        await harness.certificates.renew(EXAMPLE, "a test")
        with pytest.raises(IssuerUnavailable):
            await harness.certificates.update(ALICE, certificate_params(san="www.example.com", revoke=True))
        with monkeypatch.context() as patch:
            patch.setattr(harness.storage, "purge", _sealed)
            with pytest.raises(StorageUnavailable):
                await harness.removal.delete(EXAMPLE, revoke=revoke)
        assert harness.certificates.list(CertificateAccessFilter("alice")) != []
        await harness.removal.delete(EXAMPLE, revoke=revoke)
        assert bool(harness.ca.revoked) is revoke
    assert await _after_a_change_of_leader(harness) == []


async def test_a_dismissed_request_does_not_come_back_with_the_next_leader() -> None:
    async with open_harness(before=_away_from("finalize", 1)) as harness:
        with pytest.raises(IssuerUnavailable):
            await harness.certificates.request(ALICE, certificate_params())
        await _leave_challenge(harness.storage, harness.cluster)
        await harness.removal.dismiss_failed_request(EXAMPLE)
        assert harness.cluster.items("challenge/") == []
        with pytest.raises(CertificateNotFound):
            harness.certificates.get_attempts(EXAMPLE)
    assert await _after_a_change_of_leader(harness) == []


async def test_failed_edit_can_be_dismissed_but_a_failed_renewal_cannot() -> None:
    async with open_harness(before=_away_from("finalize", 2)) as harness:
        await harness.certificates.request(ALICE, certificate_params())
        for san in ("a.example.com", "b.example.com"):
            with pytest.raises(IssuerUnavailable):
                await harness.certificates.update(ALICE, certificate_params(san=san))
        await harness.removal.dismiss_failed_request(EXAMPLE)
        assert [attempt["outcome"] for attempt in harness.certificates.get_attempts(EXAMPLE)] == ["issued"]
        assert harness.removal.open_orders.get_record(EXAMPLE) is None
        with pytest.raises(IssuerUnavailable):
            await harness.certificates.renew_for_caller(
                ALICE, RenewParams(issuer=EXAMPLE.issuer, domain=EXAMPLE.domain)
            )
        with pytest.raises(CertificateExists):
            await harness.removal.dismiss_failed_request(EXAMPLE)


async def test_deletion_removes_leftovers_of_an_order_for_other_names() -> None:
    async with open_harness(before=_away_from("finalize", 1)) as harness:
        with pytest.raises(IssuerUnavailable):
            await harness.certificates.request(ALICE, certificate_params())
        await _leave_challenge(harness.storage, harness.cluster)
        with pytest.raises(IssuerUnavailable):
            await harness.certificates.request(ALICE, certificate_params(san="www.example.com"))
        assert (len(harness.ca.placed), harness.cluster.items("challenge/")) == (2, [])


async def test_a_request_can_be_dismissed_before_a_new_leader_has_read_the_record_of_its_order() -> None:
    async with open_harness(before=_away_from("finalize", 1)) as harness:
        with pytest.raises(IssuerUnavailable):
            await harness.certificates.request(ALICE, certificate_params())
    async with open_harness(harness.storage, cluster=harness.cluster, load=False) as following:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(following.removal.dismiss_failed_request, EXAMPLE)
            await trio.testing.wait_all_tasks_blocked()
            await following.reconciler.take_over_as_leader()
        assert following.ca.requests == []
        assert following.issuing.attempts.latest_attempts(EXAMPLE) == []
    assert await harness.storage.list(ORDERS) == []


async def test_deletion_removes_a_leftover_order_record(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with open_harness() as harness:
        with monkeypatch.context() as patch:
            patch.setattr(harness.storage, "purge", _sealed)
            await harness.certificates.request(ALICE, certificate_params())
        await harness.removal.delete(EXAMPLE, revoke=False)
    assert await _after_a_change_of_leader(harness) == []


@pytest.mark.exhaustive
@pytest.mark.parametrize("error", [IssuerUnavailable("away"), AccountRefused("it is not ours")])
async def test_pending_revocation_from_an_update_survives_deletion(
    error: Exception, autojump_clock: trio.testing.MockClock
) -> None:
    failing = True

    async def before(step: str) -> None:
        if step == "revoke" and failing:
            raise error

    async with open_harness(before=before) as harness:
        first = await harness.certificates.request(ALICE, certificate_params())
        await harness.certificates.update(ALICE, certificate_params(san="www.example.com", revoke=True))
        await harness.removal.delete(EXAMPLE, revoke=False)
        failing = False
        await trio.sleep(3600)
        await harness.issuing.open_orders.revocations.run_once()
        assert harness.ca.revoked == [(first.cert, 4)]
    assert await _after_a_change_of_leader(harness) == []


@pytest.mark.parametrize("answers", [False, True])
async def test_nothing_is_deleted_when_the_ca_can_not_revoke(
    answers: bool, autojump_clock: trio.testing.MockClock
) -> None:
    async def before(step: str) -> None:
        if step == "revoke":
            if not answers:
                await trio.sleep_forever()
            raise IssuerUnavailable("away")

    async with open_harness(before=before) as harness:
        stored = await harness.certificates.request(ALICE, certificate_params())
        with pytest.raises(IssuerUnavailable):
            await harness.removal.delete(stored.certificate.id, revoke=True)
        assert await harness.certificates.get(stored.certificate.id) == stored


async def test_a_secret_that_storage_has_lost_can_still_be_deleted() -> None:
    async with open_harness() as harness:
        stored = await harness.certificates.request(ALICE, certificate_params())
        await harness.storage.purge(KEY)
        await harness.removal.delete(stored.certificate.id, revoke=True)
        assert harness.certificates.list(CertificateAccessFilter("alice")) == []


async def test_renewal_reports_a_manually_removed_secret() -> None:
    async with open_harness() as harness:
        stored = await harness.certificates.request(ALICE, certificate_params())
        await harness.storage.purge(KEY)
        with capture_logs() as logs, pytest.raises(CertificateNotFound):
            await harness.certificates.renew(stored.certificate.id, "due")
        assert [entry["key"] for entry in logs if "no longer in storage" in entry["event"]] == [
            stored.certificate.id.key
        ]
        assert harness.services.activity.attempts.latest_attempts(EXAMPLE)[0]["outcome"] == REMOVED


async def test_owner_sees_only_own_certificates() -> None:
    async with open_harness() as harness:
        await harness.certificates.request(ALICE, certificate_params())
        await harness.certificates.request(attrs.evolve(ALICE, username="alic"), certificate_params())
        assert [certificate.owner for certificate in harness.certificates.list(CertificateAccessFilter("alice"))] == [
            "alice"
        ]


async def test_public_data_is_cached_and_private_keys_are_always_read_from_storage() -> None:
    async with open_harness() as harness:
        public = await harness.certificates.request(ALICE, certificate_params(csr=csr_for("example.com")))
        secret = await harness.certificates.request(ALICE, certificate_params(name="secret"))
        harness.storage.down = StorageUnavailable("sealed")
        assert await harness.certificates.get(public.certificate.id) == public
        with pytest.raises(StorageUnavailable):
            await harness.certificates.get(secret.certificate.id)


async def test_without_storage_nothing_is_issued() -> None:
    async with open_harness() as harness:
        harness.storage.down = StorageUnavailable("sealed")
        with pytest.raises(StorageUnavailable):
            await harness.certificates.request(ALICE, certificate_params())
        assert harness.ca.issued == {}


async def test_a_certificate_that_storage_refuses_is_neither_lost_nor_ordered_again(
    autojump_clock: trio.testing.MockClock, tmp_path: Path
) -> None:
    async def before(step: str) -> None:
        if step == "download":
            harness.storage.down = StorageUnavailable("sealed")

    async with open_harness(before=before, spool=tmp_path) as harness:
        for _ in range(2):
            with pytest.raises(StorageUnavailable, match="has been issued, and will be stored"):
                await harness.certificates.request(ALICE, certificate_params())
        copy = tmp_path / "alice/test/example.com.crt"
        assert copy.read_text().count("BEGIN CERTIFICATE") == 3
        harness.storage.down = None
        await trio.sleep(120)
        assert len(harness.ca.placed) == 1
        assert harness.certificates.list(CertificateAccessFilter("alice"))[0].domain == "example.com"
        assert not copy.exists()
        assert await harness.storage.list(ORDERS) == []


async def test_a_certificate_that_exceeds_a_limit_of_storage_is_kept_on_disk_and_not_ordered_again(
    autojump_clock: trio.testing.MockClock, tmp_path: Path
) -> None:
    async def before(step: str) -> None:
        if step == "download":
            harness.storage.down = RecordTooLarge("it exceeds max_entry_size")

    async with open_harness(before=before, spool=tmp_path) as harness:
        with pytest.raises(RecordTooLarge, match="max_entry_size"):
            await harness.certificates.request(ALICE, certificate_params())
        assert (tmp_path / "alice/test/example.com.crt").exists()
        harness.storage.down = None
        await harness.certificates.request(ALICE, certificate_params())
        assert len(harness.ca.placed) == 1
        assert await harness.storage.list(ORDERS) == []


@pytest.mark.exhaustive
@pytest.mark.parametrize("since", ["nothing", "another order", "damage"])
async def test_spooled_copy_is_used_only_for_its_own_order(
    since: str, autojump_clock: trio.testing.MockClock, tmp_path: Path
) -> None:
    away, later, cluster = "", since == "another order", SingleNode()

    async def before(step: str) -> None:
        if away == step == "download":
            storage.down = StorageUnavailable("sealed")
        elif away == step:
            raise IssuerUnavailable("away")

    storage, ca, csr = MemoryStorage(FixedClock()), MemoryCa(before), csr_for("example.com")
    async with open_harness(storage, ca=ca, spool=tmp_path) as harness:
        away = "download"
        with pytest.raises(StorageUnavailable):
            await harness.certificates.request(ALICE, certificate_params(csr=csr))
    away, storage.down = "", None
    if later:
        async with open_harness(
            storage, ca=ca
        ) as other:  # it stores the certificate, and can't remove that node's copy
            await trio.testing.wait_all_tasks_blocked()
            away = "finalize"
            with pytest.raises(IssuerUnavailable):
                await other.certificates.renew(EXAMPLE, "a test")
        away = ""
    if since == "damage":
        (tmp_path / f"{EXAMPLE.key}.crt").write_text(MemoryCa()._sign(make_request("example.com")))
    request_count = len(ca.requests)
    await _leave_challenge(storage, cluster)
    async with open_harness(storage, ca=ca, spool=tmp_path, cluster=cluster) as harness:
        await trio.testing.wait_all_tasks_blocked()
        assert harness.certificates.get_metadata(EXAMPLE).renewal_count == later
    assert len(ca.requests) - request_count == (since != "nothing")
    assert (_files_in(tmp_path), cluster.items("challenge/")) == ([], [])


async def test_an_issuance_ends_at_its_time_limit(autojump_clock: trio.testing.MockClock) -> None:
    async def before(step: str) -> None:
        await trio.sleep(100)

    async with open_harness(before=before) as harness:
        with pytest.raises(IssuanceTimedOut):
            await harness.certificates.request(ALICE, certificate_params())
        assert 240 <= elapsed() < 241


@pytest.mark.exhaustive
@pytest.mark.parametrize("step", ["validate", "finalize", "download"])
async def test_an_order_outlives_the_process_at_any_step(step: str) -> None:
    storage = MemoryStorage(FixedClock())

    async def die(at: str) -> None:
        if at == step:
            raise Killed

    first = None
    with pytest.raises(Killed):  # noqa: PT012 the block is the life of a process
        async with open_harness(storage, before=die) as harness:
            first = harness
            await harness.certificates.request(ALICE, certificate_params())
    assert first is not None
    assert len(await storage.list(ORDERS)) == 1

    async def live(_at: str) -> None:
        await trio.lowlevel.checkpoint()

    first.ca._before = live
    async with open_harness(storage, ca=first.ca) as harness:
        with suppress(CertificateExists):  # the request joins the resumed order, or arrives after it has finished
            await harness.certificates.request(ALICE, certificate_params())
        await trio.testing.wait_all_tasks_blocked()
        assert len(harness.ca.placed) == 1
        assert harness.ca.resumed == harness.ca.placed
        assert [certificate.domain for certificate in harness.certificates.list(CertificateAccessFilter("alice"))] == [
            "example.com"
        ]
    assert await storage.list(ORDERS) == []


async def test_revocation_in_progress_counts_as_pending() -> None:
    async def before(step: str) -> None:
        await trio.lowlevel.checkpoint()
        if step == "revoke":
            left.append(harness.issuing.open_orders.pending_revocation_count)

    left: list[int] = []
    async with open_harness(before=before) as harness:
        await harness.certificates.request(ALICE, certificate_params())
        await harness.certificates.update(ALICE, certificate_params(san="www.example.com", revoke=True))
        assert [*left, harness.issuing.open_orders.pending_revocation_count] == [1, 0]


@pytest.mark.exhaustive
@pytest.mark.parametrize("renewed", [False, True])
async def test_next_leader_publishes_a_stored_certificate_without_reordering(
    monkeypatch: pytest.MonkeyPatch, renewed: bool
) -> None:
    async with open_harness() as harness:
        monkeypatch.setattr(harness.storage, "purge", _sealed)
        if renewed:
            await harness.certificates.request(ALICE, certificate_params())
        monkeypatch.setattr(harness.services.orders.store, "publish", lambda _stored: None)
        order = harness.certificates.update if renewed else harness.certificates.request
        last = await order(ALICE, certificate_params(san="www.example.com", revoke=renewed))
        monkeypatch.undo()
        assert (len(harness.ca.revoked), harness.issuing.open_orders.to_revoke) == (renewed, set())
    async with open_harness(harness.storage, ca=harness.ca, cluster=harness.cluster, load=False) as following:
        (left,) = await following.issuing.open_orders.load()
        following.jobs.start_admitting()
        following.state.announce_load_complete(following.cluster.get_latest_stamp())
        same = following.certificates.build_order_work(None, left.certificate)
        assert (await following.certificates.validate_and_run(EXAMPLE, lambda: same)).cert == last.cert
        assert following.certificates.get_metadata(EXAMPLE).serial == last.certificate.serial
    assert (len(harness.ca.placed), harness.ca.resumed) == (1 + renewed, [])
    assert await harness.storage.list(ORDERS) == []


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("again", "facts"),
    [
        (None, ("env=prod", "5-6")),  # by the next leader
        ({}, ("env=prod", "5-6")),
        ({"labels": "env=test"}, ("env=test", "")),
    ],
)
async def test_an_order_goes_on_after_the_labels_have_changed_and_keeps_them(
    again: dict[str, str] | None, facts: tuple[str, str]
) -> None:
    away = True

    async def before(step: str) -> None:
        if away and step == "finalize" and len(harness.ca.placed) > 1:
            raise IssuerUnavailable("away")

    change = certificate_params(san="www.example.com", revoke=True)
    async with open_harness(before=before) as harness:
        first = await harness.certificates.request(ALICE, certificate_params())
        with pytest.raises(IssuerUnavailable):
            await harness.certificates.update(ALICE, change)
        await harness.certificates.update(ALICE, certificate_params(labels="env=prod", renewal_days="5-6"))
        away = False
        if again is not None:
            await harness.certificates.update(ALICE, attrs.evolve(change, **again))
    async with open_harness(harness.storage, ca=harness.ca) as following:
        await trio.testing.wait_all_tasks_blocked()
        (present,) = following.certificates.list(CertificateAccessFilter("alice"))
        assert (present.san, present.labels, present.renewal_days) == ("www.example.com", *facts)
        assert present.serial != first.certificate.serial
    assert harness.ca.revoked == [(first.cert, 4)]
    assert harness.ca.resumed == harness.ca.placed[1:]
    assert await harness.storage.list(ORDERS) == []


async def test_reads_fail_until_state_is_loaded() -> None:
    async with open_harness(load=False) as harness:
        for call in (
            lambda: harness.certificates.request(ALICE, certificate_params()),
            lambda: harness.certificates.get(EXAMPLE),
            lambda: harness.removal.delete(EXAMPLE, revoke=False),
        ):
            with pytest.raises(StillStarting):
                await call()


async def test_a_certificate_that_our_account_may_not_revoke_is_revoked_with_its_own_key() -> None:
    async with open_harness() as harness:
        with_key = await harness.certificates.request(ALICE, certificate_params())
        await harness.certificates.request(ALICE, certificate_params(name="own", csr=csr_for("example.com")))
        signed: list[str] = []

        async def revoke(_certificate: str, _reason: int | None = None, *, private_key: str = "", **_: object) -> None:
            signed.append(private_key)
            if not private_key:
                raise IssuanceFailed("no", AcmeProblemDocument("urn:ietf:params:acme:error:unauthorized"))

        harness.ca.revoke_certificate = revoke  # type: ignore[method-assign, assignment]
        await harness.removal.delete(EXAMPLE, revoke=True, reason=RevocationReason.cessationOfOperation)
        assert signed == ["", with_key.private_key]
        with pytest.raises(IssuanceFailed):
            await harness.removal.delete(CertificateId("alice", name="own"), revoke=True)


async def test_order_names_replaced_certificate_if_ca_and_a_name_match() -> None:
    async with open_harness() as harness:
        first = await harness.certificates.request(ALICE, certificate_params(name="n"))
        await harness.certificates.update(ALICE, certificate_params(name="n", san="www.example.com"))
        await harness.certificates.update(ALICE, certificate_params(name="n", domain="other.example"))
        await harness.certificates.update(
            ALICE, certificate_params(name="n", domain="other.example", issuer="bare", http_challenge="kvring")
        )
        assert [request.replaces for request in harness.ca.requests] == ["", split_chain(first.cert)[0], "", ""]
