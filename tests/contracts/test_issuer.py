"""What every adapter of ports.Issuer keeps to: ACME on a real CA, vault-pki on a real engine, and the one in memory."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path

import attrs
import pytest

from acme_manager.config.model import VAULT_PKI, IssuerConfig
from acme_manager.domain.keys import (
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
class Diary:
    """A solver that the CA needn't look at, and everything that an issuer told, in order."""

    type: str = "dns-01"
    lines: list[str] = attrs.field(factory=list)
    placed: list[PlacedOrder] = attrs.field(factory=list)

    async def plan_records(self, challenges: Sequence[Challenge]) -> Sequence[ChallengeRecord]:
        self.lines.append("plan")
        return [{"name": one.identifier.value, "token": one.token} for one in challenges]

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
    request, diary = make_request("a.example.test", "b.example.test"), Diary()
    issued = await obtain(issuer, request, diary, placed=diary.on_placed, step=diary.on_step)
    assert leaf_matches_csr_key(issued.chain, request.csr)
    assert set(parse_leaf_certificate(issued.chain).names) == set(request.identifiers)
    assert issued.chain.count("BEGIN CERTIFICATE") >= 2
    assert issued.url.startswith(await url_scheme(issuer))


async def test_an_order_is_told_before_anything_of_it_is_visible(issuer: Issuer) -> None:
    diary = Diary()
    await obtain(issuer, make_request("a.example.test"), diary, placed=diary.on_placed, step=diary.on_step)
    told = [line for line in diary.lines if line in {"plan", "placed", "present", "take away", IssuanceStep.ISSUED}]
    (order,) = diary.placed
    assert order.url.startswith(await url_scheme(issuer))
    if (await issuer.fetch_metadata()).private_ca:  # it asks for no proof
        assert (told, order.traces) == (["placed", IssuanceStep.ISSUED], ())
        return
    assert told[:3] == ["plan", "placed", "present"]
    assert "take away" in told
    assert [trace["name"] for trace in order.traces] == ["a.example.test"]


async def test_an_order_that_another_process_placed_is_taken_up_and_cleaned_up_after(issuer: Issuer) -> None:
    class Died(Exception):
        pass

    request, first, second = make_request("a.example.test"), Diary(), Diary()

    async def die(order: PlacedOrder) -> None:
        await first.on_placed(order)
        raise Died

    with pytest.raises(Died):
        await obtain(issuer, request, first, placed=die, step=first.on_step)
    (order,) = first.placed
    issued = await obtain(issuer, request, second, placed=second.on_placed, step=second.on_step, resume=order)
    assert leaf_matches_csr_key(issued.chain, request.csr)
    if not (await issuer.fetch_metadata()).private_ca:  # that keeps no orders, and leaves nothing to clean up
        assert {one.url for one in second.placed} <= {order.url}
        assert "take away" in second.lines


async def test_a_finished_order_gives_the_same_certificate_again(issuer: Issuer) -> None:
    request, diary, again = make_request("a.example.test"), Diary(), Diary()
    issued = await obtain(issuer, request, diary, placed=diary.on_placed, step=diary.on_step)
    (order,) = diary.placed
    repeated = await obtain(issuer, request, again, placed=again.on_placed, step=again.on_step, resume=order)
    if (await issuer.fetch_metadata()).private_ca:  # it keeps no orders, and signs the same request again
        assert leaf_matches_csr_key(repeated.chain, request.csr)
        assert parse_leaf_certificate(repeated.chain).names == parse_leaf_certificate(issued.chain).names
    else:
        assert repeated == issued


async def test_an_order_may_name_a_certificate_that_it_replaces_whatever_the_ca_makes_of_that(issuer: Issuer) -> None:
    diary = Diary()
    first = await obtain(issuer, make_request("a.example.test"), diary, placed=diary.on_placed, step=diary.on_step)
    for _ in range(2):  # the second time it has been replaced already
        request = make_request("a.example.test", replaces=first.chain)
        issued = await obtain(issuer, request, diary, placed=diary.on_placed, step=diary.on_step)
        assert leaf_matches_csr_key(issued.chain, request.csr)


async def test_a_ca_says_who_we_are_and_whether_it_can_be_asked_about_renewal(issuer: Issuer) -> None:
    diary = Diary()
    issued = await obtain(issuer, make_request("a.example.test"), diary, placed=diary.on_placed, step=diary.on_step)
    facts = await issuer.fetch_metadata()
    assert facts == await issuer.fetch_metadata()
    assert facts.account.startswith(await url_scheme(issuer))
    info = await issuer.fetch_renewal_info(compute_ari_certificate_id(issued.chain))
    assert info is None or (facts.renewal_info and info.start < info.end)
    assert await issuer.fetch_renewal_info(compute_ari_certificate_id(make_foreign_leaf())) is None


async def test_a_certificate_is_revoked_with_its_own_key_and_with_no_other(issuer: Issuer) -> None:
    diary, key, other = Diary(), generate_private_key(KeyType.EC256), generate_private_key(KeyType.EC256)
    request = make_request("a.example.test", key=key)
    issued = await obtain(issuer, request, diary, placed=diary.on_placed, step=diary.on_step)
    with pytest.raises(IssuanceFailed, match="does not belong to the certificate"):
        await issuer.revoke_certificate(issued.chain, 1, private_key=key_to_pem(other))
    await issuer.revoke_certificate(issued.chain, 1, private_key=key_to_pem(key))
    await issuer.revoke_certificate(issued.chain, 1, private_key=key_to_pem(key))


async def test_revoking_twice_is_as_good_as_once(issuer: Issuer) -> None:
    diary = Diary()
    issued = await obtain(issuer, make_request("a.example.test"), diary, placed=diary.on_placed, step=diary.on_step)
    assert await issuer.revoke_certificate(issued.chain, 4) is True
    assert await issuer.revoke_certificate(issued.chain, 4) is False
    await issuer.check_account()
