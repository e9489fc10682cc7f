"""Kinds that exist only in tests: each valid combination of layout, sharing, writes and rollback rule."""

from itertools import product

from acme_manager.common.storage.keys import OnRestore, RecordKind
from acme_manager.server.services.collections.declaration import ShareRevisions, Writes
from acme_manager.server.services.collections.layouts import Grouped, GrowingShards, RecordPerKey
from tests.unit.server.services.collections.harness import Note, Sample, declare_notes

LAYOUTS = (RecordPerKey(field=None), Grouped(lambda key: str(key < "c"), wrapper="notes"), GrowingShards(max_bytes=30))
RULES = (OnRestore.KEEP, OnRestore.MERGE, OnRestore.REVIEW, OnRestore.REVERT)


def make_note(_key: str, number: int) -> Note:
    return Note(number)


def make_sample(mode, layout, rule, **options) -> Sample:
    title = f"{type(layout).__name__}-{mode}-{rule.name}"
    return Sample(declare_notes(rule, title=title, layout=layout, **options), make_note)


SECRET = {"sharing": ShareRevisions("note/revisions"), "has_secrets": True}
SAMPLES = [
    *(
        make_sample(writes.name, layout, rule, writes=writes)
        for layout, rule, writes in product(LAYOUTS, RULES, Writes)
    ),
    *(make_sample("batches", layout, rule, allows_batches=True) for layout, rule in product(LAYOUTS, RULES)),
    *(make_sample("unmerged", layout, OnRestore.KEEP, allows_batches=True, merge=None) for layout in LAYOUTS),
    *(make_sample("unshared", layout, OnRestore.REVERT, sharing=None) for layout in LAYOUTS),
    *(make_sample("revisions", RecordPerKey(), rule, **SECRET) for rule in (OnRestore.KEEP, OnRestore.REVIEW)),
    Sample(declare_notes(title="single-secret", kind=RecordKind("notes", OnRestore.KEEP), **SECRET), make_note, [""]),
]
