"""Tests the decisions about creating embedded storage, Raft voters and membership."""

from __future__ import annotations

import itertools

import pytest
from msgspec.structs import replace

from acme_manager.server.embedded_storage.decisions import (
    UNREACHABLE,
    PeerDataState,
    RaftMembership,
    RaftServer,
    StoragePeer,
    describe_down_voters,
    describe_foreign_storage_members,
    describe_missing_leader,
    determine_membership,
    find_member_with_newer_forced_cluster,
    find_reason_to_delay_creation,
    find_reason_to_refuse_recovery,
    has_voter_with_free_disk,
    plan_voter_changes,
)

A = "10.0.0.1"
B = "10.0.0.2"
C = "10.0.0.3"
ALL = frozenset({A, B, C})
EMPTY = StoragePeer(data_state=PeerDataState.NOTHING, members=ALL)
DATA = StoragePeer(data_state=PeerDataState.DATA, members=ALL, cluster="one")
STRANGER = StoragePeer(data_state=PeerDataState.OTHER_SECRET)
HIDDEN = StoragePeer(data_state=PeerDataState.HIDDEN, port=8200)


@pytest.mark.parametrize(
    ("own", "peers", "without", "message"),
    [
        (A, {B: EMPTY, C: EMPTY}, (), ""),
        (B, {A: EMPTY, C: EMPTY}, (), f"waiting for {A}, which creates"),
        (A, {B: EMPTY, C: UNREACHABLE}, (), f"waiting for {C}: the storage of a new cluster"),
        (A, {B: UNREACHABLE, C: UNREACHABLE}, (), f"waiting for {B} and {C}"),
        (A, {B: EMPTY, C: UNREACHABLE}, (C,), ""),
        (B, {A: UNREACHABLE, C: EMPTY}, (A,), ""),
        (A, {B: EMPTY, C: DATA}, (C,), f"waiting until the storage of {C} lets this node join"),
        (A, {B: EMPTY, C: EMPTY}, (C, "10.0.0.9"), ""),
        (A, {B: DATA, C: UNREACHABLE}, (), f"waiting until the storage of {B}"),
        (A, {B: EMPTY, C: STRANGER}, (), f"{A} has a different storage secret than {C}"),
        (
            A,
            {B: EMPTY, C: HIDDEN},
            (C,),
            f"{C} runs, but the storage there does not answer {A} at port 8200: open TCP ports 8200 and",
        ),
        (A, {B: DATA, C: HIDDEN}, (), f"{C} runs, but"),
        (A, {B: EMPTY, C: StoragePeer(data_state=PeerDataState.OTHER_TIME)}, (C,), "correct the clock that is wrong"),
        (C, {A: replace(DATA, ahead=7200.0), B: DATA}, (), f"the clock of {A} is 2 hours ahead of that of {C}"),
        (C, {A: replace(DATA, ahead=-864000.0), B: DATA}, (), f"the clock of {A} is 10 days behind that of {C}"),
        (A, {B: replace(EMPTY, ahead=60.0), C: EMPTY}, (), ""),
        (
            A,
            {B: EMPTY, C: StoragePeer(data_state=PeerDataState.NOTHING, members=frozenset({B, C}))},
            (),
            f"but {C} lists {B} and {C}",
        ),
    ],
)
def test_only_the_first_member_creates_storage_once_all_others_are_empty(
    own: str, peers: dict[str, StoragePeer], without: tuple[str, ...], message: str
) -> None:
    reason = find_reason_to_delay_creation(own, ALL, peers, without)
    assert bool(reason) == bool(message)
    assert message in reason


def test_two_members_never_create_storage_at_the_same_time() -> None:
    lists = [frozenset(some) for count in (1, 2, 3) for some in itertools.combinations((A, B, C), count)]
    for of_a, of_b, of_c in itertools.product(lists, lists, lists):
        listed = {A: of_a | {A}, B: of_b | {B}, C: of_c | {C}}
        peers = {
            member: StoragePeer(data_state=PeerDataState.NOTHING, members=members) for member, members in listed.items()
        }
        creators = [member for member in listed if not find_reason_to_delay_creation(member, listed[member], peers)]
        reachable = [
            (member, other) for member in creators for other in creators if member != other and other in listed[member]
        ]
        assert not reachable, listed


def servers(*words: str) -> list[RaftServer]:
    """Servers a, b, …: `leader`, `voter` or `other`, with a minus if it is not healthy."""
    return [
        RaftServer(
            id=name,
            address=f"{name}:1",
            status=word.strip("-").replace("other", "non-voter"),
            healthy=not word.endswith("-"),
        )
        for name, word in zip("abcdefg", words, strict=False)
    ]


@pytest.mark.parametrize(
    ("present", "expected"),
    [
        (("leader",), []),
        (("leader", "other"), []),
        (("leader", "other", "other-"), []),
        (("leader", "other", "other"), [("promote", "b"), ("promote", "c")]),
        (("leader", "voter", "voter", "other"), []),
        (("leader", "voter", "voter", "other", "other"), [("promote", "d"), ("promote", "e")]),
        (("leader", "voter", "other"), [("promote", "c")]),
        (("leader", "voter", "other-"), []),
        (("leader", "voter"), [("demote", "b")]),
        (("voter", "leader", "voter", "voter-"), [("demote", "d")]),
        (("leader", "voter", "voter-"), []),
    ],
)
def test_the_number_of_voters_stays_odd(present: tuple[str, ...], expected: list[tuple[str, str]]) -> None:
    assert plan_voter_changes(servers(*present)) == expected


@pytest.mark.parametrize(
    ("present", "hosts_with_free_disk", "expected"),
    [
        (("leader", "voter", "voter"), "c", True),
        (("leader", "voter", "voter"), "", False),  # all disks are full
        (("leader", "voter", "voter-"), "c", False),
        (("leader", "other"), "b", False),
        (("leader", "voter", "voter"), "x", False),
    ],
)
def test_leadership_handover_needs_healthy_voter_with_free_disk(
    present: tuple[str, ...], hosts_with_free_disk: str, expected: bool
) -> None:
    assert has_voter_with_free_disk(servers(*present), {*hosts_with_free_disk}) is expected


@pytest.mark.parametrize(
    ("own", "address", "present", "expected"),
    [
        ("a", "a:1", ("leader", "voter"), RaftMembership.MEMBER),
        ("x", "a:1", ("leader", "voter"), RaftMembership.REMOVED),
        ("b", "z:1", ("leader", "voter"), RaftMembership.MOVED),
        ("a", "z:1", ("leader",), RaftMembership.MOVED_ALONE),
    ],
)
def test_membership_is_determined_from_raft_servers(
    own: str, address: str, present: tuple[str, ...], expected: RaftMembership
) -> None:
    assert determine_membership(own, address, servers(*present)) is expected


def test_data_from_before_a_forced_start_is_outdated_but_only_in_the_same_cluster() -> None:
    went_on = StoragePeer(data_state=PeerDataState.DATA, cluster="one", forced=1)
    assert find_member_with_newer_forced_cluster("one", 0, {B: DATA, C: went_on}) == C
    assert not find_member_with_newer_forced_cluster("one", 1, {B: DATA, C: went_on})
    assert not find_member_with_newer_forced_cluster("another", 0, {B: DATA, C: went_on})


def test_members_with_another_storage_are_named_with_the_remedy() -> None:
    message = describe_foreign_storage_members(A, "another", 0, {B: DATA, C: EMPTY})
    assert f"{A} belongs to a different storage cluster than {B}" in message
    assert "storage reset" in message
    assert describe_foreign_storage_members(A, "one", 1, {B: DATA, C: EMPTY})
    assert not describe_foreign_storage_members(A, "one", 0, {B: DATA, C: UNREACHABLE})


def test_missing_leader_message_names_members_time_and_command() -> None:
    message = describe_missing_leader(A, "one", 0, {B: UNREACHABLE, C: UNREACHABLE}, "14:03 UTC")
    assert f"since 14:03 UTC without {B} and {C} of" in message
    assert "--ring.force-new-cluster" in message


def test_node_that_has_asked_no_other_node_does_not_claim_that_all_respond() -> None:
    message = describe_missing_leader(A, "one", 0, {})
    assert f"{A} reaches no storage leader" in message
    assert "respond" not in message


@pytest.mark.parametrize(
    ("other", "message"),
    [
        (HIDDEN, f"{C} runs, but"),
        (replace(DATA, ahead=120.0), f"the clock of {C} is 2 minutes ahead of"),
        (
            replace(DATA, cluster="another"),
            f"{A} belongs to a different storage cluster than {C}. Decide which data to keep",
        ),
        (
            DATA,
            "Check /ready on each node for a full disk. If most nodes have new IP addresses: stop all nodes, start one",
        ),
        (DATA, "start one of them once with --ring.force-new-cluster"),
    ],
)
def test_without_a_leader_each_cause_has_its_remedy(other: StoragePeer, message: str) -> None:
    assert message in describe_missing_leader(A, "one", 0, {B: DATA, C: other})


@pytest.mark.parametrize(
    ("present", "tolerance", "message"),
    [
        (("leader", "voter", "voter"), 1, ""),
        (("leader", "voter", "voter-"), 0, "c is down: 1 more failure stops writes"),
        (("leader", "voter", "voter", "voter", "voter-"), 1, "e is down: 1 more failure is tolerated"),
        (("leader", "voter", "other-"), 0, ""),
    ],
)
def test_down_voter_message_states_remaining_tolerance(present: tuple[str, ...], tolerance: int, message: str) -> None:
    assert describe_down_voters(servers(*present), tolerance) == message


@pytest.mark.parametrize(
    ("others", "advice"),
    [
        ((), "set replicaCount to the earlier number"),
        ((EMPTY, EMPTY), "`kubectl exec pod-0 -- acme-manager-server storage recover`"),
        ((DATA, EMPTY, EMPTY, EMPTY), "storage recover"),
        ((DATA, EMPTY), "the quorum needs pod-2"),
        ((UNREACHABLE, UNREACHABLE), "delete its PersistentVolumeClaim"),
        ((EMPTY, EMPTY, EMPTY, UNREACHABLE), "Check these pods"),
        ((EMPTY, HIDDEN), "open TCP ports"),
    ],
)
def test_recovery_is_advised_and_allowed_only_after_a_proven_loss(others: tuple[StoragePeer, ...], advice: str) -> None:
    peers = {f"pod-{ordinal}.ring": peer for ordinal, peer in enumerate(others, start=1)}
    message = describe_missing_leader("pod-0.ring", "one", 0, peers, follows_stateful_set=True)
    assert advice in message
    assert "force-new-cluster" not in message
    assert (find_reason_to_refuse_recovery(peers) == "") == ("storage recover" in advice)
