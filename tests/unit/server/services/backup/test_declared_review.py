"""Every way to restore keeps the facts, and names the decisions that it undoes."""

import msgspec
import pytest

from acme_manager.common.errors import Unavailable
from acme_manager.common.storage import keys
from acme_manager.common.storage.keys import OnRestore
from acme_manager.server.services.backup import facts
from acme_manager.server.services.backup.inventory import RestoredEntries, merge_entries
from acme_manager.server.services.backup.review_record import RESTORE_REVIEWS, REVIEW_KEY
from acme_manager.server.services.collections.catalog import list_declarations
from acme_manager.server.services.collections.layouts import GrowingShards
from acme_manager.server.services.collections.stored import StoredCollection
from tests.unit.server.cli.data.backup_commands import IDENTITY, create_storage
from tests.unit.server.services.backup.helpers import create_backup_bytes, restore
from tests.unit.server.services.backup.sample_records import store_sample_records
from tests.unit.server.services.collections.all_samples import SAMPLES
from tests.unit.server.services.collections.harness import FaultyStorage, Note, Sample, declare_notes
from tests.unit.server.services.features.imports.buyer import open_buyer
from tests.unit.server.web.browser import administrator


def for_each_sample(*rules):
    declared = [sample for sample in SAMPLES if sample.declaration in set(list_declarations()) - {RESTORE_REVIEWS}]
    samples = [sample for sample in declared if sample.declaration.kind.on_restore in rules]
    return pytest.mark.parametrize("sample", samples, ids=lambda sample: sample.declaration.title)


@pytest.mark.exhaustive
@for_each_sample(OnRestore.KEEP, OnRestore.REVIEW)
async def test_review_has_every_kind_of_decision(sample):
    storage = create_storage("production")
    without_entry = await create_backup_bytes(storage)
    await store_sample_records(storage, sample, {sample.keys[0]: 1})
    empty_storage = create_storage("", "")
    await restore(await create_backup_bytes(storage), empty_storage)
    await restore(without_entry, storage, replacing=True)
    for target, change in ((storage, "lost"), (empty_storage, "unknown")):
        review = await StoredCollection(RESTORE_REVIEWS, target, "certificates").read(REVIEW_KEY)
        assert {group.change for group in review.entries} == {change}
        assert all(name for group in review.entries for name in group.names), "the entry needs a `label`"


@pytest.mark.exhaustive
@for_each_sample(OnRestore.MERGE)
async def test_restore_keeps_every_kind_of_fact(sample):
    source = create_storage("production")
    await store_sample_records(source, sample, dict.fromkeys(sample.keys[:2], 1))
    backup = await create_backup_bytes(source)
    target = create_storage("production")
    later_facts = dict.fromkeys(sample.keys[::2], 2)
    restored = await store_sample_records(target, sample, later_facts)
    await restore(backup, target, replacing=True)
    union = dict.fromkeys(sample.keys[:2], 1) | later_facts
    assert (await restored.read_all()).entries == {key: sample.make(key, number) for key, number in union.items()}


async def test_interrupted_restore_merges_differently_split_shards_and_replaces_damage(monkeypatch):
    sample = Sample(declare_notes(OnRestore.MERGE, layout=GrowingShards(200)), lambda _key, number: Note(number))
    monkeypatch.setattr(
        facts, "list_declarations", lambda: [sample.declaration, facts.OFFLINE_CRLS, facts.REVOKED_CREDENTIALS]
    )
    source = create_storage("production")
    earlier = {f"key{number}": 1 for number in range(40)}
    await store_sample_records(source, sample, earlier)
    backup = await create_backup_bytes(source)
    target = create_storage("production")
    later = {"key0": 2, "new": 2}
    stored = await store_sample_records(target, sample, later)
    await stored.merge_entries({"key1": b"damaged"})

    async def fail(*_):
        raise Unavailable("interrupted")

    with monkeypatch.context() as patch:
        patch.setattr(facts.StoredFacts, "merge_record", fail)
        with pytest.raises(Unavailable):
            await restore(backup, target, replacing=True)
    await restore(backup, target)
    assert {key: note.number for key, note in (await stored.read_all()).entries.items()} == earlier | later


async def test_review_names_later_revocations_of_certificates_that_the_backup_lacks():
    [sample] = [sample for sample in SAMPLES if sample.declaration.kind is keys.PRIVATE_CA_REVOKED]
    storage = create_storage("production")
    storage.seed("certificates/alice/shop", {"cert": "certificate", "serial": "b", "others": "d:1:2"})
    await store_sample_records(storage, sample, {"a": 1})
    backup = await create_backup_bytes(storage)
    await store_sample_records(storage, sample, {"b": 1, "c": 1, "d": 1})
    await restore(backup, storage, replacing=True)
    review = await StoredCollection(RESTORE_REVIEWS, storage, "certificates").read(REVIEW_KEY)
    assert review.unknown_serials == ("c",)


async def test_review_omits_the_size_class():
    [sample] = [sample for sample in SAMPLES if sample.declaration.kind is keys.INSTALLATION_SIZE]
    storage = create_storage("production")
    backup = await create_backup_bytes(storage)
    await store_sample_records(storage, sample, {"large": 2})
    await restore(backup, storage, replacing=True)
    review = await StoredCollection(RESTORE_REVIEWS, storage, "certificates").read(REVIEW_KEY)
    assert review.entries == ()


async def read_review(buyer):
    await buyer.api.services.resync()
    groups = (await buyer.admin.send("GET", "restore-review"))["entries"]
    page = await (await administrator(buyer.api)).get("restore-review")
    assert all(name in page.id("restored-entries").text for group in groups for name in group["names"])
    return {(group["kind"], group["change"], *group["names"]) for group in groups}


@pytest.mark.exhaustive
@pytest.mark.parametrize("way", ["running nodes", "replace", "empty storage"])
async def test_review_names_changed_tokens_and_certificates(way):
    storage = FaultyStorage()
    storage.seed(IDENTITY, (await create_storage("production").get(IDENTITY)).value)
    async with open_buyer(storage=storage) as buyer:

        async def create_token():
            return (await buyer.admin.send("POST", "token", 201, username="bob", scope=["read"]))["id"]

        await create_token()
        rotated = await create_token()
        for name in ("shop", "old", "untouched"):
            await buyer.send("POST", "certificate", 201, issuer="test", name=name, domain=f"{name}.example.com")
        backup = await create_backup_bytes(storage)
        snapshot = storage.take_snapshot()
        lost = await create_token()
        await buyer.admin.send("POST", f"token/{rotated}/rotate")
        await buyer.send(
            "PUT", "certificate", issuer="test", name="shop", domain="shop.example.com", san="api.example.com"
        )
        await buyer.admin.send("POST", "certificate/rename", id="alice/old", new_id="alice/new")
        if way == "running nodes":
            await buyer.api.services.resync()  # removes the buyer's token, which was never stored
            storage.restore(snapshot)
            buyer.api.harness.cluster.storage.rolled_back = True
            entries = await read_review(buyer)
    if way != "running nodes":
        target = storage if way == "replace" else create_storage("", "")
        await restore(backup, target, replacing=True)
        async with open_buyer(storage=target) as buyer:
            entries = await read_review(buyer)

    if way == "empty storage":
        assert entries == {("Certificates", "unknown", "alice/old", "alice/shop", "alice/untouched")}
    else:
        reverted_rotations = [("Rotated tokens", "reverted", f"{rotated} (bob)")] if way == "running nodes" else []
        assert entries == {
            ("Tokens", "lost", f"{lost} (bob)"),
            *reverted_rotations,
            ("Certificates", "reverted", "alice/shop"),
            ("Certificate names", "lost", "api.example.com in alice/shop"),
            ("Certificate versions", "reverted", "alice/shop"),
            ("Certificates", "back", "alice/old"),
            ("Certificates", "lost", "alice/new"),
        }


def test_many_kinds_share_the_size_limit_of_the_review():
    names = [f"entry-{number}" for number in range(1000)]
    groups = merge_entries([RestoredEntries.from_names(f"Kind {number}", "lost", names) for number in range(80)])
    assert all(group.names and len(group.names) + group.omitted == 1000 for group in groups)
    assert len(msgspec.json.encode(groups)) < 16 * 1024
