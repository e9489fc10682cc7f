"""Contract tests for the Issuer port: ACME on a real CA, vault-pki on a real engine, and the in-memory CA."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path

import attrs
import pytest

from acme_manager.config.model import VAULT_PKI, IssuerConfig
from acme_manager.domain.certificates.keys import (
    KeyType,
    compute_ari_certificate_id,
    generate_private_key,
    key_to_pem,
    leaf_matches_csr_key,
    parse_leaf_certificate,
)
from acme_manager.errors import IssuanceFailed
from acme_manager.ports.challenges import Challenge, ChallengeRecord
from acme_manager.ports.issuance import IssuanceStep, Issuer, PlacedOrder
from tests.contracts.conftest import held
from tests.fakes.ca import MemoryCa
from tests.fakes.order import obtain
from tests.integration.issuance.helpers import make_foreign_leaf, make_request, opened
from tests.integration.issuance.pki_site import create_engine, open_engines
from tests.parts.openbao import openbao
from tests.parts.pebble import pebble


@attrs.define
class RecordingSolver:
    """A solver that publishes nothing, and records its calls and the issuer's progress in order."""

    type: str = "dns-01"
    lines: list[str] = attrs.field(factory=list)
    placed: list[PlacedOrder] = attrs.field(factory=list)

    async def plan_records(self, challenges: Sequence[Challenge]) -> Sequence[ChallengeRecord]:
        self.lines.append("plan")
        return [{"name": challenge.identifier.value, "token": challenge.token} for challenge in challenges]

    @asynccontextmanager
    async def present(self, records: Sequence[ChallengeRecord]) -> AsyncIterator[Sequence[ChallengeRecord]]:
        self.lines.append("present")
        try:
            yield ()
        finally:
            self.lines.append("take away")

    async def remove_records(self, records: Sequence[ChallengeRecord]) -> None:
        self.lines.append("take away")

    async def on_placed(self, order: PlacedOrder) -> None:
        self.lines.append("placed")
        self.placed.append(order)

    def on_step(self, step: IssuanceStep) -> None:
        self.lines.append(step)


@asynccontextmanager
async def server_with_engine(folder):
    async with openbao(folder) as bao:
        await create_engine(bao)
        yield bao


@pytest.fixture(scope="module")
def pki_server(tmp_path_factory):
    with held(server_with_engine(tmp_path_factory.mktemp("pki"))) as bao:
        yield bao


@pytest.fixture(params=["memory", "acme", VAULT_PKI])
def adapter(request):
    """Return the adapter's name and, for vault-pki, its server. That can't start inside a test's event loop."""
    return request.param, request.getfixturevalue("pki_server") if request.param == VAULT_PKI else None


@pytest.fixture
async def issuer(adapter, tmp_path: Path) -> AsyncIterator[Issuer]:
    kind, bao = adapter
    if kind == VAULT_PKI:
        async with open_engines(bao) as make_issuer:
            yield make_issuer(IssuerConfig(name="private", type=VAULT_PKI, role="open"))
        return
    if kind == "memory":
        yield MemoryCa()
        return
    async with pebble(tmp_path, always_valid=True) as ca, opened(ca.directory, tmp_path, ca=ca.ca_pem) as acme:
        yield acme


async def url_scheme(issuer):
    return "vault:" if (await issuer.fetch_metadata()).private_ca else "https://"


async def test_the_chain_begins_with_a_leaf_for_the_key_and_the_names(issuer: Issuer) -> None:
    request = make_request("a.example.test", "b.example.test")
    solver = RecordingSolver()
    issued = await obtain(issuer, request, solver, placed=solver.on_placed, step=solver.on_step)
    assert leaf_matches_csr_key(issued.chain, request.csr)
    assert set(parse_leaf_certificate(issued.chain).names) == set(request.identifiers)
    assert issued.chain.count("BEGIN CERTIFICATE") >= 2
    assert issued.url.startswith(await url_scheme(issuer))


async def test_order_is_reported_before_challenges_are_presented(issuer: Issuer) -> None:
    solver = RecordingSolver()
    await obtain(issuer, make_request("a.example.test"), solver, placed=solver.on_placed, step=solver.on_step)
    events = [line for line in solver.lines if line in {"plan", "placed", "present", "take away", IssuanceStep.ISSUED}]
    (order,) = solver.placed
    assert order.url.startswith(await url_scheme(issuer))
    if (await issuer.fetch_metadata()).private_ca:  # a private CA has no challenges
        assert (events, order.traces) == (["placed", IssuanceStep.ISSUED], ())
        return
    assert events[:3] == ["plan", "placed", "present"]
    assert "take away" in events
    assert [trace["name"] for trace in order.traces] == ["a.example.test"]


async def test_order_of_another_process_is_resumed_and_cleaned_up(issuer: Issuer) -> None:
    class Died(Exception):
        pass

    request = make_request("a.example.test")
    first = RecordingSolver()
    second = RecordingSolver()

    async def die(order: PlacedOrder) -> None:
        await first.on_placed(order)
        raise Died

    with pytest.raises(Died):
        await obtain(issuer, request, first, placed=die, step=first.on_step)
    (order,) = first.placed
    issued = await obtain(issuer, request, second, placed=second.on_placed, step=second.on_step, resume=order)
    assert leaf_matches_csr_key(issued.chain, request.csr)
    if not (await issuer.fetch_metadata()).private_ca:  # a private CA has no orders to resume or clean up
        assert {placed.url for placed in second.placed} <= {order.url}
        assert "take away" in second.lines


async def test_a_finished_order_gives_the_same_certificate_again(issuer: Issuer) -> None:
    request = make_request("a.example.test")
    solver = RecordingSolver()
    second_solver = RecordingSolver()
    issued = await obtain(issuer, request, solver, placed=solver.on_placed, step=solver.on_step)
    (order,) = solver.placed
    repeated = await obtain(
        issuer, request, second_solver, placed=second_solver.on_placed, step=second_solver.on_step, resume=order
    )
    if (await issuer.fetch_metadata()).private_ca:  # a private CA stores no orders and signs the CSR again
        assert leaf_matches_csr_key(repeated.chain, request.csr)
        assert parse_leaf_certificate(repeated.chain).names == parse_leaf_certificate(issued.chain).names
    else:
        assert repeated == issued


async def test_order_with_replaces_succeeds_even_if_already_replaced(issuer: Issuer) -> None:
    solver = RecordingSolver()
    first = await obtain(issuer, make_request("a.example.test"), solver, placed=solver.on_placed, step=solver.on_step)
    for _ in range(2):  # the second time it has been replaced already
        request = make_request("a.example.test", replaces=first.chain)
        issued = await obtain(issuer, request, solver, placed=solver.on_placed, step=solver.on_step)
        assert leaf_matches_csr_key(issued.chain, request.csr)


async def test_metadata_reports_account_and_ari_support(issuer: Issuer) -> None:
    solver = RecordingSolver()
    issued = await obtain(issuer, make_request("a.example.test"), solver, placed=solver.on_placed, step=solver.on_step)
    metadata = await issuer.fetch_metadata()
    assert metadata == await issuer.fetch_metadata()
    assert metadata.account.startswith(await url_scheme(issuer))
    info = await issuer.fetch_renewal_info(compute_ari_certificate_id(issued.chain))
    assert info is None or (metadata.renewal_info and info.start < info.end)
    assert await issuer.fetch_renewal_info(compute_ari_certificate_id(make_foreign_leaf())) is None


async def test_a_certificate_is_revoked_with_its_own_key_and_with_no_other(issuer: Issuer) -> None:
    solver = RecordingSolver()
    key = generate_private_key(KeyType.EC256)
    other = generate_private_key(KeyType.EC256)
    request = make_request("a.example.test", key=key)
    issued = await obtain(issuer, request, solver, placed=solver.on_placed, step=solver.on_step)
    with pytest.raises(IssuanceFailed, match="does not belong to the certificate"):
        await issuer.revoke_certificate(issued.chain, 1, private_key=key_to_pem(other))
    await issuer.revoke_certificate(issued.chain, 1, private_key=key_to_pem(key))
    await issuer.revoke_certificate(issued.chain, 1, private_key=key_to_pem(key))


async def test_revocation_is_idempotent(issuer: Issuer) -> None:
    solver = RecordingSolver()
    issued = await obtain(issuer, make_request("a.example.test"), solver, placed=solver.on_placed, step=solver.on_step)
    assert await issuer.revoke_certificate(issued.chain, 4) is True
    assert await issuer.revoke_certificate(issued.chain, 4) is False
    await issuer.check_account()
