"""The list of deleted certificates is complete, says what `restore` will do, and reads only what it shows."""

from __future__ import annotations

import random
from datetime import timedelta

import attrs
import pytest

from acme_manager.config.model import Flags
from acme_manager.domain.access import ALL_CERTIFICATES, CertificateAccessFilter
from acme_manager.domain.certificate import CertificateId
from acme_manager.domain.search import parse_search_terms
from acme_manager.errors import CertificateNotFound
from tests.fakes.storage import MemoryStorage
from tests.unit.services.certificates.test_actions import csr_for
from tests.unit.services.world import ALICE, NOW, MovableClock, certificate_params, open_world

TOKENS = {owner: attrs.evolve(ALICE, id=f"t-{owner}", username=owner) for owner in ("alice", "alice-2")}


async def read_page(world, access=ALL_CERTIFICATES, search="", offset=0, limit=100):
    return await world.services.deleted_certificates.read_page(
        access, parse_search_terms(search), offset=offset, limit=limit
    )


async def change_randomly(world, rng, states):
    """Apply one action, and record the expected state of the certificate."""
    id = CertificateId(rng.choice(list(TOKENS)), name=rng.choice("abc"))
    token = TOKENS[id.owner]
    state = states.get(id)
    params = certificate_params(name=id.name, domain=f"{id.name}.example.com")
    action = rng.choice(["create or renew", "delete or restore", "revoke"])
    if state == "exists" and action == "create or renew":
        await world.certificates.renew(id, "a test")
    elif state == "exists" and action == "delete or restore":
        await world.removal.delete(id, revoke=False)
        states[id] = "deleted"
    elif state in {"exists", "deleted"} and action == "revoke":
        await world.removal.delete(id, revoke=True)
        states[id] = "revoked"
    elif state == "deleted" and action == "delete or restore":
        await world.removal.restore(id, token)
        states[id] = "exists"
    else:
        if state == "revoked":
            with pytest.raises(CertificateNotFound):
                await world.removal.restore(id, token)
        await world.certificates.request(token, params)
        states[id] = "exists"


@pytest.mark.parametrize("seed", range(3))
async def test_list_agrees_with_a_model_for_each_kind_of_caller(seed):
    rng = random.Random(seed)
    states = {}
    async with open_world() as world:
        for _ in range(40):
            await change_randomly(world, rng, states)
            gone = {id: state for id, state in states.items() if state != "exists"}
            pages = [await read_page(world, offset=offset, limit=2) for offset in (0, 2, 4)]
            entries = [entry for page in pages for entry in page.entries]
            assert len(entries) == pages[0].total == len(gone)
            assert {entry.id: (entry.revoked, bool(entry.obstacle)) for entry in entries} == {
                id: (state == "revoked", state == "revoked") for id, state in gone.items()
            }
            of_alice = await read_page(world, CertificateAccessFilter("alice"))
            assert {entry.id for entry in of_alice.entries} == {id for id in gone if id.owner == "alice"}
            limited = await read_page(world, CertificateAccessFilter("alice", domains=("a.example.com",)))
            is_visible = gone.get(CertificateId("alice", name="a")) == "deleted"
            assert (limited.total, [entry.names for entry in limited.entries]) == (
                (1, [["a.example.com"]]) if is_visible else (0, [])
            )
            found = await read_page(world, search="b.example.com")
            assert {entry.id for entry in found.entries} == {
                id for id, state in gone.items() if id.name == "b" and state == "deleted"
            }


async def test_page_reads_only_its_own_entries(monkeypatch):
    async with open_world() as world:
        for number in range(12):
            stored = await world.certificates.request(ALICE, certificate_params(name=f"c{number:02}"))
            if number < 6:
                await world.removal.delete(stored.certificate.id, revoke=False)
        read_paths = []
        read_history = world.storage._history

        async def record_read(path):
            read_paths.append(path)
            return await read_history(path)

        monkeypatch.setattr(world.storage, "_history", record_read)
        assert (await read_page(world, offset=2, limit=2)).total == 6
        assert {path.partition("/alice/")[2][:3] for path in read_paths if "/alice/" in path} == {"c02", "c03"}


@pytest.mark.parametrize("cleanup", [False, True])
async def test_expired_certificate_is_restorable_until_the_listed_time(cleanup):
    clock = MovableClock()
    async with open_world(MemoryStorage(clock), clock=clock, flags=Flags(cleanup=cleanup)) as world:
        stored = await world.certificates.request(ALICE, certificate_params())
        await world.removal.delete(stored.certificate.id, revoke=False)
        clock.at = NOW + timedelta(days=397)
        await world.services.cleanup.run_once()
        [entry] = (await read_page(world)).entries
        assert (entry.names, entry.revoked, entry.obstacle) == (["example.com"], False, "")
        assert entry.restorable_until == (NOW + timedelta(days=398) if cleanup else None)
        assert (await world.removal.restore(entry.id, ALICE)).private_key == stored.private_key


@pytest.mark.parametrize("has_csr", [False, True])
async def test_key_holder_says_whether_a_restore_returns_the_key(has_csr):
    async with open_world() as world:
        params = certificate_params(csr=csr_for("example.com") if has_csr else "")
        stored = await world.certificates.request(ALICE, params)
        await world.removal.delete(stored.certificate.id, revoke=False)
        [entry] = (await read_page(world)).entries
        restored = await world.removal.restore(entry.id, ALICE)
        assert (entry.key_holder, bool(restored.private_key)) == (("requester", False) if has_csr else ("server", True))
