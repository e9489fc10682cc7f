from __future__ import annotations

import random
from typing import Any

import pytest
import trio

from acme_manager.common.util import concurrency
from acme_manager.domain.access.filter import CertificateAccessFilter
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.server.services.state import tables
from acme_manager.server.services.state.state import ClusterState
from tests.fakes.single_node import SingleNode

NAMES = (
    "a.example",
    "www.a.example",
    "*.a.example",
    "b.example",
    "Example",
    "bücher.example",
    "10.0.0.1",
    "no name!",
    "",
)
PATTERNS = (
    "a.example",
    "*.a.example",
    "*",
    "w??.a.*",
    "[ab].example",
    "EXAMPLE",
    "bücher.*",
    "xn--*",
    "10.0.0.*",
    "b.exampl",
)


def certificate(domain: str, owner: str = "alice", **facts: Any) -> Certificate:
    return Certificate(domain=domain, issuer="le", owner=owner, **facts)


@pytest.mark.exhaustive
@pytest.mark.parametrize("seed", range(20))
def test_index_search_for_a_limited_token_matches_a_full_scan(seed: int) -> None:
    """Covers additions, changes and removals before and after the first search."""
    chance, state = random.Random(seed), ClusterState(SingleNode())
    for _ in range(60):
        issued = certificate(
            chance.choice(NAMES), chance.choice(("alice", "bob")), san=chance.choice(("", "b.example"))
        )
        if chance.random() < 0.3:
            state.certificates.remove(issued.key)
        else:
            state.certificates.put(issued.key, issued)
        access = CertificateAccessFilter("alice", tuple(chance.sample(PATTERNS, chance.randint(0, 3))), ("le",))
        chosen = CertificateAccessFilter("alice", keys=tuple(f"alice/le/{name}" for name in chance.sample(NAMES, 3)))
        for access_filter in (access, chosen):
            assert state.access_index.find_accessible(access_filter) == [
                candidate
                for candidate in state.certificates.records_of_owner("alice")
                if access_filter.covers(candidate)
            ]


async def test_incrementally_built_index_includes_concurrent_changes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(concurrency, "_TIME_SLICE_SECONDS", 0.0)
    state, access = ClusterState(SingleNode()), CertificateAccessFilter("alice", ("*.example",))
    for number in range(100):
        issued = certificate(f"{number}.example")
        state.certificates.put(issued.key, issued)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(state.access_index.prepare_lookup, access)
        nursery.start_soon(state.access_index.prepare_lookup, access)
        for number in range(0, 100, 2):
            await trio.lowlevel.checkpoint()
            state.certificates.remove(certificate(f"{99 - number}.example").key)
            new = certificate(f"new{number}.example")
            state.certificates.put(new.key, new)
    assert state.access_index.find_accessible(access) == state.certificates.records_of_owner("alice")
    assert len(state.access_index.find_accessible(access)) == 100


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "access",
    [
        CertificateAccessFilter("alice", ("*.example",)),
        CertificateAccessFilter("alice", ("*",)),
        CertificateAccessFilter("alice", (), ("l*",)),
    ],
)
async def test_broad_pattern_is_searched_incrementally_and_stays_current(
    access: CertificateAccessFilter, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(concurrency, "_TIME_SLICE_SECONDS", 0.0)
    monkeypatch.setattr(tables, "_MAX_MATCHES_PER_STEP", 10)
    state, chance = ClusterState(SingleNode()), random.Random(7)

    def change() -> None:
        issued = certificate(
            f"{chance.randrange(100)}.{chance.choice(('example', 'test'))}", chance.choice(("alice", "bob"))
        )
        if state.certificates.get(issued.key) is None:
            state.certificates.put(issued.key, issued)
        else:
            state.certificates.remove(issued.key)

    for _ in range(200):
        change()
    async with trio.open_nursery() as nursery:
        for _ in range(3):
            nursery.start_soon(state.access_index.prepare_lookup, access)
        for _ in range(100):
            await trio.lowlevel.checkpoint()
            change()
    compared: list[Certificate] = []
    for _ in range(100):
        change()
        with monkeypatch.context() as during:
            during.setattr(CertificateAccessFilter, "covers", lambda _, certificate: compared.append(certificate))
            matches = state.access_index.find_accessible(access)
        assert matches == [
            certificate for certificate in state.certificates.records_of_owner("alice") if access.covers(certificate)
        ]
    assert not compared


async def test_a_search_while_an_index_is_made_leaves_nothing_behind(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(concurrency, "_TIME_SLICE_SECONDS", 0.0)
    state, access = ClusterState(SingleNode()), CertificateAccessFilter("alice", ("*.example",))
    for number in range(10):
        issued = certificate(f"{number}.example")
        state.certificates.put(issued.key, issued)
    listeners = state.certificates._listeners[:]
    async with trio.open_nursery() as nursery:
        nursery.start_soon(state.access_index.prepare_lookup, access)
        await trio.lowlevel.checkpoint()
        assert len(state.access_index.find_accessible(access)) == 10
    assert state.certificates._listeners == listeners
