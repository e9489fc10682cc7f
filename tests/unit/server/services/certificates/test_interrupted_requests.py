"""Whichever write of a request fails, the request ends up complete or without effect, and nobody has to repeat it."""

import itertools
from contextlib import suppress
from datetime import timedelta

import pytest

from acme_manager.common.errors import StorageUnavailable, Unavailable
from acme_manager.domain.access.filter import ALL_CERTIFICATES
from acme_manager.domain.access.team import Team
from acme_manager.domain.certificates.certificate import CertificateId
from acme_manager.server.services.certificate_store.pending_csrs import PENDING_CSRS
from tests.fakes.offline_ca import CA_BUNDLE, sign_csr
from tests.fakes.storage import MemoryStorage
from tests.unit.server.services.certificates.helpers import read_page
from tests.unit.server.services.certificates.interrupted_requests import WriteLimit, finish_requests
from tests.unit.server.services.features.imports.buyer import NAMES, OWN_CSR, OWN_KEY, open_buyer
from tests.unit.server.services.harness import (
    ALICE,
    FixedClock,
    Harness,
    certificate_params,
    open_harness,
    token_params,
)

pytestmark = pytest.mark.exhaustive

WWW = CertificateId("alice", name="www")
MAIL = CertificateId("alice", name="mail")


async def refuse(_path: str) -> None:
    raise StorageUnavailable("interrupted")


@pytest.mark.parametrize("action", ["rename", "restore", "restore under a new name"])
async def test_next_leader_leaves_the_certificate_in_exactly_one_place(action: str) -> None:
    for allowed in itertools.count():
        storage = MemoryStorage(FixedClock())
        async with open_harness(storage) as harness:
            issued = await harness.certificates.request(ALICE, certificate_params(name=WWW.name))
            if action != "rename":
                await harness.removal.delete(WWW, revoke=False)
            with pytest.MonkeyPatch.context() as patch, suppress(Unavailable):
                limit = WriteLimit(patch, storage, allowed)
                if action == "rename":
                    await harness.services.certificate_moves.rename(WWW, MAIL, versions=None, preview=False)
                else:
                    new_name = "" if action == "restore" else MAIL.name
                    await harness.services.certificates.restoration.restore(WWW, ALICE, new_name=new_name)
        async with open_harness(storage, ca=harness.ca) as harness:
            await finish_requests(harness)
            places = [await harness.certificates.get(found.id) for found in harness.certificates.list(ALL_CERTIFICATES)]
            assert len(places) + len((await read_page(harness)).rows) == 1
            places += [archived.stored for archived in await harness.services.revocation.archiver.archive.find(WWW)]
            assert [stored.private_key for stored in places] == [issued.private_key]
            assert not dict(harness.cluster.items("pending-move/"))
        if limit.left >= 0:
            assert allowed > 3
            return


async def test_restored_certificate_is_not_listed_as_deleted_after_its_renewal(monkeypatch) -> None:
    async with open_harness() as harness:
        issued = await harness.certificates.request(ALICE, certificate_params(name=WWW.name))
        await harness.removal.delete(WWW, revoke=False)
        with monkeypatch.context() as patch:
            patch.setattr(harness.storage, "purge", refuse)
            with pytest.raises(Unavailable):
                await harness.services.certificates.restoration.restore(WWW, ALICE)
        renewed = await harness.certificates.update(ALICE, certificate_params(name=WWW.name, san="www.example.com"))
        assert renewed.cert != issued.cert
        assert not (await read_page(harness)).rows
        await finish_requests(harness)
        assert (await read_page(harness)).total == 0


@pytest.mark.parametrize("names", [None, [NAMES["domain"]]], ids=["all names", "the CA has dropped a name"])
async def test_csr_stops_being_pending_with_the_write_of_its_certificate(monkeypatch, names) -> None:
    async with open_buyer() as buyer:
        harness = buyer.api.harness
        csrs = harness.base.collections.open(PENDING_CSRS)
        csr = await buyer.get_csr(**NAMES)
        harness.base.clock.at += timedelta(seconds=1)
        await buyer.upload(sign_csr(OWN_CSR), CA_BUNDLE, OWN_KEY)
        await finish_requests(harness)
        assert len(await buyer.send("GET", "csrs")) == 1  # a certificate with another key is no answer
        with monkeypatch.context() as patch:
            patch.setattr(csrs, "delete", refuse)
            await buyer.upload(sign_csr(csr, names=names), CA_BUNDLE, accept_warnings=True)
        assert await csrs.stored.read_all_or_skip()
        assert await buyer.send("GET", "csrs") == []
        await finish_requests(harness)
        assert not await csrs.stored.read_all_or_skip()


WRITES_TO_START_TEAM_DELETION = 2


async def delete_team_with_write_limit(harness: Harness, allowed: int) -> WriteLimit:
    await harness.services.access.teams.save_team("shop", Team(max_certificates=3))
    for _ in range(2):
        await harness.tokens.create_token(token_params(username="shop"))
    with pytest.MonkeyPatch.context() as patch, suppress(Unavailable):
        limit = WriteLimit(patch, harness.storage, allowed)
        await harness.services.access.team_deletion.delete_team("shop", revoke_tokens=True, on_revoked=lambda _: None)
    return limit


async def test_next_leader_finishes_a_team_deletion() -> None:
    for allowed in itertools.count():
        async with open_harness() as harness:
            limit = await delete_team_with_write_limit(harness, allowed)
        async with open_harness(harness.storage) as harness:
            await finish_requests(harness)
            assert (len(harness.state.teams), len(harness.state.tokens)) == (
                (0, 0) if allowed >= WRITES_TO_START_TEAM_DELETION else (1, 2)
            )
        if limit.left >= 0:
            return


@pytest.mark.parametrize("change", ["new token", "edited team", "saved without changes", "recreated team"])
async def test_interrupted_team_deletion_spares_what_was_not_confirmed(change: str) -> None:
    async with open_harness() as harness:
        teams = harness.services.access.teams
        await delete_team_with_write_limit(harness, WRITES_TO_START_TEAM_DELETION)
        spared_ids = set(harness.state.tokens.keys())
        if change == "new token":
            token, _ = await harness.tokens.create_token(token_params(username="shop"))
            spared_ids = {token.id}
        elif change == "saved without changes":
            await teams.save_team("shop", Team(max_certificates=3))
        elif change == "edited team":
            await teams.save_team("shop", Team(max_certificates=4))
        else:
            await teams.remove_team("shop")
            await teams.save_team("shop", Team(max_certificates=3))
        await finish_requests(harness)
        assert set(harness.state.tokens.keys()) == spared_ids
        assert "shop" in teams.list_teams()
