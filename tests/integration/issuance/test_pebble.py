"""Issuance against a real Pebble in strict mode, which validates through pebble-challtestsrv."""

from __future__ import annotations

from pathlib import Path

import attrs
import pytest
import trio
from cryptography import x509
from prometheus_client import CollectorRegistry
from structlog.testing import capture_logs

from acme_manager.common.errors import AcmeDirectoryUnavailable, IssuanceFailed, IssuerUnavailable
from acme_manager.common.ports.issuance import IssuanceStep, PlacedOrder
from acme_manager.domain.certificates.keys import (
    KeyType,
    generate_private_key,
    key_to_pem,
    leaf_matches_csr_key,
    parse_leaf_certificate,
    split_chain,
)
from acme_manager.server.issuance.documents import get_root_common_name
from tests.fakes.order import obtain
from tests.integration.issuance.helpers import DnsSolver, HttpSolver, Record, issue, make_request, opened
from tests.support.old_csr import old_csr
from tests.support.program import WAIT_TIMEOUT_SECONDS
from tests.support.servers.challtestsrv import challtestsrv
from tests.support.servers.pebble import pebble


@pytest.mark.parametrize("key_type", list(KeyType))
async def test_every_key_type_is_issued_for(tmp_path: Path, key_type: KeyType) -> None:
    async with (
        challtestsrv(tmp_path) as challenge_server,
        pebble(tmp_path, dns=challenge_server.dns) as ca,
        opened(ca.directory, tmp_path, ca=ca.ca_pem) as issuer,
    ):
        request = await trio.to_thread.run_sync(lambda: make_request("www.example.org", key_type=key_type))
        issued = await issue(issuer, request, DnsSolver(challenge_server))
    expected = {"R": f"RSA-{key_type[3:]}", "E": f"ECDSA-{key_type[2:]}"}[key_type[0]]
    assert parse_leaf_certificate(issued.chain).encryption == expected


async def test_a_csr_with_the_version_of_an_old_certbot_is_issued_for(tmp_path: Path) -> None:
    csr = await trio.to_thread.run_sync(old_csr, "www.example.org")
    async with (
        challtestsrv(tmp_path) as challenge_server,
        pebble(tmp_path, dns=challenge_server.dns) as ca,
        opened(ca.directory, tmp_path, ca=ca.ca_pem) as issuer,
    ):
        issued = await issue(
            issuer, attrs.evolve(make_request("www.example.org"), csr=csr), DnsSolver(challenge_server)
        )
    assert leaf_matches_csr_key(issued.chain, csr)


async def test_order_reports_steps_and_saves_records_before_writing_them(tmp_path: Path) -> None:
    async with (
        challtestsrv(tmp_path) as challenge_server,
        pebble(tmp_path, dns=challenge_server.dns) as ca,
        opened(ca.directory, tmp_path, ca=ca.ca_pem) as issuer,
    ):
        record, visible = Record(), []
        solver = DnsSolver(challenge_server)

        async def placed(order: PlacedOrder) -> None:
            await record.on_placed(order)
            visible.append(await challenge_server.txt("_acme-challenge.www.example.org"))

        issued = await obtain(issuer, make_request("www.example.org"), solver, placed=placed, step=record.on_step)
        left = await challenge_server.txt("_acme-challenge.www.example.org")
    assert visible == [set()]
    assert left == set()
    assert record.steps == [
        IssuanceStep.ORDERED,
        IssuanceStep.PRESENTED,
        IssuanceStep.VALIDATED,
        IssuanceStep.FINALIZED,
        IssuanceStep.ISSUED,
    ]
    assert [trace["host"] for trace in record.placed[0].traces] == ["_acme-challenge.www.example.org"]
    assert issued.url.startswith("https://localhost:")
    leaf, rest = split_chain(issued.chain)
    assert leaf + rest == issued.chain
    assert rest.count("BEGIN CERTIFICATE") == 2


async def test_wildcard_and_apex_share_a_certificate(tmp_path: Path) -> None:
    async with (
        challtestsrv(tmp_path) as challenge_server,
        pebble(tmp_path, dns=challenge_server.dns) as ca,
        opened(ca.directory, tmp_path, ca=ca.ca_pem) as issuer,
    ):
        issued = await issue(issuer, make_request("example.org", "*.example.org"), DnsSolver(challenge_server))
    assert {str(name) for name in parse_leaf_certificate(issued.chain).names} == {"example.org", "*.example.org"}


async def test_http_01_proves_names_and_addresses(tmp_path: Path) -> None:
    async with (
        challtestsrv(tmp_path) as challenge_server,
        pebble(tmp_path, dns=challenge_server.dns, http_port=challenge_server.http_port) as ca,
        opened(ca.directory, tmp_path, ca=ca.ca_pem) as issuer,
    ):
        named = await issue(issuer, make_request("www.example.org"), HttpSolver(challenge_server))
        mixed = await issue(issuer, make_request("www.example.org", "127.0.0.1"), HttpSolver(challenge_server))
        alone = await issue(issuer, make_request("127.0.0.1"), HttpSolver(challenge_server))
    assert [str(name) for name in parse_leaf_certificate(named.chain).names] == ["www.example.org"]
    assert {str(name) for name in parse_leaf_certificate(mixed.chain).names} == {"www.example.org", "127.0.0.1"}
    assert [str(name) for name in parse_leaf_certificate(alone.chain).names] == ["127.0.0.1"]


async def test_ten_names_are_validated_in_one_order(tmp_path: Path) -> None:
    names = [f"n{number}.example.org" for number in range(10)]
    async with (
        challtestsrv(tmp_path) as challenge_server,
        pebble(tmp_path, dns=challenge_server.dns) as ca,
        opened(ca.directory, tmp_path, ca=ca.ca_pem) as issuer,
    ):
        issued = await issue(issuer, make_request(*names), DnsSolver(challenge_server))
    assert sorted(str(name) for name in parse_leaf_certificate(issued.chain).names) == names


async def test_rejected_nonces_are_retried(tmp_path: Path) -> None:
    async with (
        challtestsrv(tmp_path) as challenge_server,
        pebble(tmp_path, dns=challenge_server.dns, nonce_reject=50, chain_length=1) as ca,
        opened(ca.directory, tmp_path, ca=ca.ca_pem) as issuer,
    ):
        for number in range(5):
            await issue(issuer, make_request(f"n{number}.example.org"), DnsSolver(challenge_server))


async def test_authorizations_that_are_valid_already_are_not_proven_again(tmp_path: Path) -> None:
    async with (
        challtestsrv(tmp_path) as challenge_server,
        pebble(tmp_path, dns=challenge_server.dns, authz_reuse=100, chain_length=1) as ca,
        opened(ca.directory, tmp_path, ca=ca.ca_pem) as issuer,
    ):
        record = Record()
        await issue(issuer, make_request("www.example.org"), DnsSolver(challenge_server))
        await issue(issuer, make_request("www.example.org"), DnsSolver(challenge_server, lying=True), record=record)
        await issue(issuer, make_request("www.example.org", "b.example.org"), DnsSolver(challenge_server))
    assert record.placed[0].traces == ()


async def test_concurrent_orders_are_limited_to_max_orders(tmp_path: Path) -> None:
    registry = CollectorRegistry()
    async with (
        challtestsrv(tmp_path) as challenge_server,
        pebble(tmp_path, dns=challenge_server.dns) as ca,
        opened(ca.directory, tmp_path, ca=ca.ca_pem, registry=registry, max_orders=8) as issuer,
    ):
        seen: list[float | None] = []

        def sample_in_flight(_step: IssuanceStep) -> None:
            seen.append(registry.get_sample_value("acme_manager_issuer_orders_in_flight", {"issuer": "ca"}))

        async def place_order(number: int) -> None:
            request = make_request(f"n{number}.example.org")
            async with issuer.acquire_order_slot():
                await obtain(
                    issuer, request, DnsSolver(challenge_server), placed=Record().on_placed, step=sample_in_flight
                )

        with trio.fail_after(WAIT_TIMEOUT_SECONDS):
            async with trio.open_nursery() as nursery:
                for number in range(20):
                    nursery.start_soon(place_order, number)
    assert max(count for count in seen if count is not None) == 8
    issued = {"issuer": "ca", "outcome": "issued"}
    assert registry.get_sample_value("acme_manager_issuer_orders_total", issued) == 20
    assert registry.get_sample_value("acme_manager_issuer_orders_in_flight", {"issuer": "ca"}) == 0


async def test_failed_validation_reports_name_and_reason(tmp_path: Path) -> None:
    async with (
        challtestsrv(tmp_path) as challenge_server,
        pebble(tmp_path, dns=challenge_server.dns) as ca,
        opened(ca.directory, tmp_path, ca=ca.ca_pem) as issuer,
    ):
        pattern = r"www\.example\.org: Correct value not found"
        with pytest.raises(IssuanceFailed, match=pattern) as caught:
            await issue(issuer, make_request("www.example.org"), DnsSolver(challenge_server, lying=True))
        with pytest.raises(IssuanceFailed) as several:
            await issue(issuer, make_request("a.example.org", "b.example.org"), DnsSolver(challenge_server, lying=True))
        left = await challenge_server.txt("_acme-challenge.www.example.org")
    assert caught.value.problem is not None
    assert (caught.value.problem.code, caught.value.problem.identifier) == ("unauthorized", "www.example.org")
    assert several.value.problem is not None
    assert left == set()


async def test_a_challenge_type_that_is_not_offered_is_an_error_that_names_the_offers(tmp_path: Path) -> None:
    async with (
        challtestsrv(tmp_path) as challenge_server,
        pebble(tmp_path, dns=challenge_server.dns) as ca,
        opened(ca.directory, tmp_path, ca=ca.ca_pem) as issuer,
    ):
        with pytest.raises(IssuanceFailed, match=r"offers dns-01 for example\.org, but http-01 is configured"):
            await issue(issuer, make_request("*.example.org"), HttpSolver(challenge_server))


async def test_the_preferred_chain_is_chosen_among_the_alternates(tmp_path: Path) -> None:
    async with (
        challtestsrv(tmp_path) as challenge_server,
        pebble(tmp_path, dns=challenge_server.dns, alternate_roots=2, chain_length=1) as ca,
    ):
        roots = [x509.load_pem_x509_certificate(await ca.root(number)) for number in range(3)]
        names = [root.subject.rfc4514_string().removeprefix("CN=") for root in roots]
        for name in names:
            async with opened(ca.directory, tmp_path, ca=ca.ca_pem, preferred_chain=name) as issuer:
                issued = await issue(issuer, make_request("www.example.org"), DnsSolver(challenge_server))
                assert get_root_common_name(issued.chain) == name
        async with opened(ca.directory, tmp_path, ca=ca.ca_pem, preferred_chain="No Such Root") as issuer:
            with capture_logs() as logs:
                issued = await issue(issuer, make_request("www.example.org"), DnsSolver(challenge_server))
            assert get_root_common_name(issued.chain) == names[0]
            assert [line["offered"] for line in logs if "does not offer the preferred chain" in line["event"]] == [
                names
            ]
    assert len(set(names)) == 3


async def test_days_and_profile_are_passed_on(tmp_path: Path) -> None:
    async with (
        challtestsrv(tmp_path) as challenge_server,
        pebble(tmp_path, dns=challenge_server.dns) as ca,
        opened(ca.directory, tmp_path, ca=ca.ca_pem) as issuer,
    ):
        # Pebble knows neither profiles nor a way to refuse them; it does honour notAfter.
        request = make_request("www.example.org", days=7, profile="shortlived")
        facts = parse_leaf_certificate((await issue(issuer, request, DnsSolver(challenge_server))).chain)
    assert 6 <= (facts.not_after - facts.not_before).days <= 7


async def test_revocation_is_idempotent(tmp_path: Path) -> None:
    async with (
        challtestsrv(tmp_path) as challenge_server,
        pebble(tmp_path, dns=challenge_server.dns) as ca,
        opened(ca.directory, tmp_path, ca=ca.ca_pem) as issuer,
    ):
        key = generate_private_key(KeyType.EC256)
        for private_key in ("", key_to_pem(key)):  # by the account's key, and by the certificate's
            issued = await issue(issuer, make_request("www.example.org", key=key), DnsSolver(challenge_server))
            serial = int(parse_leaf_certificate(issued.chain).serial, 16)
            assert await ca.status(serial) == "Valid"
            await issuer.revoke_certificate(issued.chain, 4, private_key=private_key)
            assert await ca.status(serial) == "Revoked"
            await issuer.revoke_certificate(issued.chain)
        with pytest.raises(IssuanceFailed, match="not a certificate"):
            await issuer.revoke_certificate("nonsense")


async def test_untrusted_ca_is_rejected_immediately(tmp_path: Path) -> None:
    async with (
        challtestsrv(tmp_path) as challenge_server,
        pebble(tmp_path, dns=challenge_server.dns) as ca,
        opened(ca.directory, tmp_path) as issuer,
    ):
        with trio.fail_after(WAIT_TIMEOUT_SECONDS), pytest.raises(IssuerUnavailable, match="ca_bundle"):
            await issuer.check_account()


async def test_hanging_ca_leaves_no_record_and_unreachable_ca_is_reported_and_recovers(tmp_path: Path) -> None:
    async with challtestsrv(tmp_path) as challenge_server, pebble(tmp_path, dns=challenge_server.dns) as ca:
        solver = DnsSolver(challenge_server)

        def freeze(step: IssuanceStep) -> None:
            if step is IssuanceStep.PRESENTED:
                ca.program.freeze()

        async with opened(ca.directory, None, ca=ca.ca_pem) as issuer:
            with pytest.raises(trio.TooSlowError), trio.fail_after(1):
                await obtain(issuer, make_request("www.example.org"), solver, placed=Record().on_placed, step=freeze)
            assert await challenge_server.txt("_acme-challenge.www.example.org") == set()

        ca.program.kill()
        async with opened(ca.directory, tmp_path, ca=ca.ca_pem) as issuer:
            with pytest.raises(AcmeDirectoryUnavailable, match="localhost"):
                await issuer.check_account()
            await ca.reset()
            await issuer.check_account()
            await issue(issuer, make_request("www.example.org"), solver)
