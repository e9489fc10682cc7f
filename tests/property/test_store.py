"""Properties of the shared map under lost and duplicated messages, partitions and returning nodes."""

from __future__ import annotations

from itertools import permutations
from unittest import mock

from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, rule

from acme_manager.server.ring.shared_map import sync as sync_module
from acme_manager.server.ring.shared_map.entries import SharedMapDigest, SharedMapEntry, Stamp, is_member_key
from acme_manager.server.ring.shared_map.store import TOMBSTONE_TTL_SECONDS, ReplicatedMap, is_included_in_digest
from tests.property.strategies import examples
from tests.support.map_replicas import assert_equal, everything, sync, write

stamps = st.builds(Stamp, st.integers(0, 3), st.integers(0, 5))
keys = st.sampled_from(["certificate/a", "certificate/b", "token/a", "leader", "member/a/url", "member/b/url"])
entries = st.builds(SharedMapEntry, keys, stamps, st.none() | st.binary(max_size=2))
batches = st.lists(entries, max_size=12)
horizons = st.just(Stamp(0, 0)) | stamps


def copy_of(*batches: list[SharedMapEntry], horizon: Stamp = Stamp(0, 0)) -> ReplicatedMap:  # noqa: B008 it is frozen
    copy = ReplicatedMap()
    copy.adopt_horizon(horizon)
    for batch in batches:
        copy.merge_entries(batch, 0.0)
    return copy


def content(copy: ReplicatedMap) -> set[SharedMapEntry]:
    return set(everything(copy))


@given(batches, horizons)
def test_merging_twice_changes_nothing(batch: list[SharedMapEntry], horizon: Stamp) -> None:
    copy = copy_of(batch, horizon=horizon)
    version, root = copy.version, copy.compute_root_hash()
    assert copy.merge_entries(batch, 1.0) == []
    assert copy.merge_entries(everything(copy), 1.0) == []
    assert (copy.version, copy.compute_root_hash()) == (version, root)


@given(batches, st.randoms(use_true_random=False), horizons)
def test_the_order_of_entries_does_not_matter(batch: list[SharedMapEntry], random: object, horizon: Stamp) -> None:
    shuffled = list(batch)
    random.shuffle(shuffled)  # type: ignore[attr-defined]
    assert content(copy_of(batch, horizon=horizon)) == content(copy_of(shuffled, horizon=horizon))


@given(batches, batches, batches)
def test_merging_is_associative(
    first: list[SharedMapEntry], second: list[SharedMapEntry], third: list[SharedMapEntry]
) -> None:
    left = copy_of(everything(copy_of(first, second)), third)
    right = copy_of(first, everything(copy_of(second, third)))
    assert content(left) == content(right)
    assert left.compute_root_hash() == right.compute_root_hash()


@given(batches)
def test_delta_is_enough_to_update_another_copy(batch: list[SharedMapEntry]) -> None:
    copy = ReplicatedMap()
    assert content(copy_of(copy.merge_entries(batch, 0.0))) == content(copy)


@given(entries, entries)
def test_of_two_writes_to_one_key_exactly_one_wins(first: SharedMapEntry, other: SharedMapEntry) -> None:
    other = SharedMapEntry(first.key, other.stamp, other.value)
    assert [first.supersedes(other), other.supersedes(first)].count(True) == (first != other)


@given(st.lists(batches, max_size=4))
def test_the_digest_follows_every_change(steps: list[list[SharedMapEntry]]) -> None:
    copy = copy_of(*steps)
    fresh = SharedMapDigest()
    for entry in filter(is_included_in_digest, everything(copy)):
        fresh.add(entry)
    assert fresh.encode_bucket_sums() == copy.digest.encode_bucket_sums()
    assert len(copy) == len(everything(copy))


@given(batches, batches, st.sampled_from([120, 300, 10_000]), st.lists(st.integers(1, 4), max_size=3))
def test_any_two_copies_are_equal_after_a_sync_however_often_it_broke_off(
    mine: list[SharedMapEntry], theirs: list[SharedMapEntry], batch: int, breaks: list[int]
) -> None:
    first, second = copy_of(mine), copy_of(theirs)
    with (
        mock.patch.object(sync_module, "MAX_BATCH_BYTES", batch),
        mock.patch.object(sync_module, "MAX_ENTRIES_PER_MESSAGE", 2),
    ):
        for requests in breaks:
            sync(first, second, cut_after=requests)
        sync(first, second)
        assert_equal(first, second)
        assert sync(first, second).requests == 1
    reference = copy_of(mine, theirs)
    assert_equal(first, reference)


class Ring(RuleBasedStateMachine):
    """Three nodes and a storage. Any node may come to lead, one may be cut off, and what gossip loses is random."""

    nodes = st.integers(0, 2)
    groups = st.sets(nodes)
    names = st.sampled_from(["certificate/a", "certificate/b", "token/a"])

    def __init__(self) -> None:
        super().__init__()
        self.copies = [ReplicatedMap() for _ in range(3)]
        self.starts = [1, 1, 1]
        self.storage: dict[str, bytes] = {}
        self.term, self.leader = 1, 0
        self.away: int | None = None
        self.writes = 0
        self.now = 0.0

    @rule(node=nodes)
    def lead(self, node: int) -> None:
        if node != self.away:
            self.term, self.leader = self.term + 1, node

    @rule(node=st.none() | nodes)
    def cut_off(self, node: int | None) -> None:
        """Isolate one node, which then can't lead. None heals the partition."""
        self.away = node
        if self.leader == node:
            self.term, self.leader = self.term + 1, (node + 1) % 3

    @rule(key=names, receivers=groups)
    def put(self, key: str, receivers: set[int]) -> None:
        self.writes += 1
        self.storage[key] = b"%d" % self.writes
        self._write(key, self.storage[key], receivers)

    @rule(key=names, receivers=groups)
    def remove(self, key: str, receivers: set[int]) -> None:
        self.storage.pop(key, None)
        self._write(key, None, receivers)

    def _write(self, key: str, value: bytes | None, receivers: set[int]) -> None:
        self._gossip(self.leader, receivers, [write(self.copies[self.leader], key, value, self.term, self.now)])

    def _gossip(self, sender: int, hearers: set[int], entries: list[SharedMapEntry]) -> None:
        for hearer in hearers:
            if self.away not in {sender, hearer}:
                self.copies[hearer].merge_entries(entries, self.now)

    @rule(node=nodes, receivers=groups)
    def publish_member_entry(self, node: int, receivers: set[int]) -> None:
        self.writes += 1
        key, copy = f"member/{node}/url", self.copies[node]
        stamp = copy.next_member_stamp(key, self.starts[node])
        self._gossip(node, receivers, [copy.put(key, b"%d" % self.writes, stamp, self.now)])

    @rule(node=nodes, receivers=groups)
    def remove_a_fact(self, node: int, receivers: set[int]) -> None:
        key, copy = f"member/{node}/url", self.copies[self.leader]
        self._gossip(self.leader, receivers, [copy.put(key, None, copy.next_member_stamp(key, 0), self.now)])

    @rule(sender=nodes, hearers=groups)
    def gossip_again(self, sender: int, hearers: set[int]) -> None:
        self._gossip(sender, hearers, everything(self.copies[sender]))

    @rule(first=nodes, other=nodes, requests=st.sampled_from([1, 2, 100, 100]))
    def sync(self, first: int, other: int, requests: int) -> None:
        if self.away not in {first, other}:
            with mock.patch.object(sync_module, "MAX_BATCH_BYTES", 120):
                sync(self.copies[first], self.copies[other], self.now, cut_after=requests)

    @rule(hours=st.sampled_from([1, 25]), limit=st.sampled_from([1, 100]), reconciled=st.booleans())
    def time_passes(self, hours: int, limit: int, reconciled: bool) -> None:
        self.now += hours * 3600
        if reconciled:
            self._reconcile()
        for number, copy in enumerate(self.copies):
            copy.purge_expired_tombstones(
                self.now, is_reconciled_leader=reconciled and number == self.leader, limit=limit
            )

    @rule(node=nodes, key=names)
    def be_away_for_a_day(self, node: int, key: str) -> None:
        """Isolate a node for a day. The horizon exists for this case, which single steps reach too rarely."""
        self.cut_off(node)
        self.remove(key, {0, 1, 2})
        self.time_passes(25, 100, reconciled=True)
        self.cut_off(None)

    def _reconcile(self) -> None:
        """Correct the map from storage, as a leader does after its election and periodically."""
        copy = self.copies[self.leader]
        held = self._held(copy)
        for key in held.keys() - self.storage.keys():
            write(copy, key, None, self.term, self.now)
        for key, value in self.storage.items() - held.items():
            write(copy, key, value, self.term, self.now)

    def _held(self, copy: ReplicatedMap) -> dict[str, bytes]:
        return {key: value for key, value in copy.items() if not is_member_key(key)}

    def teardown(self) -> None:
        self._all_talk()
        self._check(self._held(self.copies[0]))
        self._reconcile()
        self._all_talk()
        assert self._held(self.copies[0]) == self.storage

    def _all_talk(self) -> None:
        for _ in range(2):
            for first, second in permutations(self.copies, 2):
                sync(first, second, self.now)
        assert_equal(*self.copies)
        assert all(sync(first, second, self.now).requests == 1 for first, second in permutations(self.copies, 2))

    def _check(self, held: dict[str, bytes]) -> None:
        assert held.items() <= self.storage.items(), "something deleted or replaced came back"


class ForgetfulRing(Ring):
    """The same with nodes that lose their memory: who alone knew of a deletion may forget it."""

    @rule(node=Ring.nodes)
    def restart(self, node: int) -> None:
        self.copies[node] = ReplicatedMap()
        self.starts[node] += 1

    def _check(self, held: dict[str, bytes]) -> None:
        pass


TestRing = Ring.TestCase
TestForgetfulRing = ForgetfulRing.TestCase
TestRing.settings = settings(examples(3), stateful_step_count=30)
TestForgetfulRing.settings = settings(stateful_step_count=30)


def test_node_absent_for_days_resurrects_no_entries() -> None:
    here, away = ReplicatedMap(), ReplicatedMap()
    write(here, "certificate/kept", b"1")
    write(here, "certificate/deleted", b"1")
    sync(away, here)
    write(here, "certificate/deleted", None)
    assert here.purge_expired_tombstones(TOMBSTONE_TTL_SECONDS, is_reconciled_leader=True) == 1
    assert len(here) == 1

    assert here.merge_entries(everything(away), TOMBSTONE_TTL_SECONDS) == []
    assert sync(here, away, TOMBSTONE_TTL_SECONDS).here == []
    assert [entry.key for entry in sync(away, here, TOMBSTONE_TTL_SECONDS).here] == ["certificate/deleted"]
    assert_equal(here, away)
    assert away.horizon == here.horizon
