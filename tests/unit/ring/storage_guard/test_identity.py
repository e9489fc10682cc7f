from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from acme_manager.domain.certificate import certificate_from_json
from acme_manager.ring.election.fence import Fence
from acme_manager.ring.storage_guard.identity import (
    Mark,
    Standing,
    StorageIdentity,
    StorageView,
    identity_from_json,
    identity_to_json,
)
from acme_manager.storage import keys

IDENTITY = StorageIdentity(id="3f2a", format=2, restoring="b1")


def test_a_record_reads_back_and_the_go_program_can_read_it_as_a_certificate_without_contents() -> None:
    assert identity_from_json(identity_to_json(IDENTITY) | {"colour": "red"}) == IDENTITY
    assert certificate_from_json(identity_to_json(IDENTITY)).id.owner == ".acme-manager"
    assert keys.IDENTITY.at("/certificates/") == "certificates/.acme-manager/identity"


@pytest.mark.parametrize(
    ("field", "value"),
    [*[("id", value) for value in (None, "", 3)], *[("format", value) for value in (None, 0, -1, 1.5, "1", True)]],
)
def test_a_damaged_record_is_refused_by_the_name_of_the_field(field: str, value: Any) -> None:
    with pytest.raises(ValueError, match=rf"\$\.{field}"):
        identity_from_json(identity_to_json(IDENTITY) | {field: value})


OURS, OTHERS = StorageIdentity(id="ours"), StorageIdentity(id="others")
MARK = Mark(identity=OURS, version=5, place="vault")
FENCE = Fence(term=3, holder="n1", voters=("n1",))
JOINED = StorageView(identity=OURS, version=5, first=5, tokens="tokens")


@pytest.mark.parametrize(
    ("view", "mark", "standing"),
    [
        pytest.param(StorageView(), None, Standing.SAME, id="both are new"),
        pytest.param(JOINED, None, Standing.SAME, id="the ring knows of none yet"),
        pytest.param(JOINED, MARK, Standing.SAME, id="it has what the leader wrote"),
        pytest.param(replace(JOINED, version=4), MARK, Standing.COPY, id="it lacks that, and always has"),
        pytest.param(replace(JOINED, version=4, proven=True), MARK, Standing.RESTORED, id="it had more before"),
        pytest.param(replace(JOINED, identity=OTHERS), MARK, Standing.OTHER, id="another cluster wrote there"),
        pytest.param(replace(JOINED, identity=None), MARK, Standing.OTHER, id="it is empty"),
        pytest.param(JOINED, replace(MARK, tokens="tokens"), Standing.SAME, id="tokens are where the leader has them"),
        pytest.param(JOINED, replace(MARK, tokens="token"), Standing.OTHER, id="tokens are elsewhere"),
        pytest.param(replace(JOINED, identity=OTHERS, accepted=(MARK,)), MARK, Standing.ACCEPTED, id="it was accepted"),
        pytest.param(
            replace(JOINED, identity=OTHERS, accepted=(None,)),
            MARK,
            Standing.OTHER,
            id="it was, before others led",
        ),
    ],
)
def test_a_look_tells_what_storage_is(view: StorageView, mark: Mark | None, standing: Standing) -> None:
    found = view.looked(mark, None, None, leads=False)
    assert found.standing is standing
    assert bool(found.why_not(mark, reads=9)) == (standing in {Standing.COPY, Standing.OTHER})


def test_storage_that_has_shown_a_later_record_is_no_copy() -> None:
    later = replace(MARK, version=6)
    known = replace(JOINED, version=6).looked(later, None, None, leads=False)
    assert known.proven
    assert replace(known, version=5).looked(later, None, None, leads=False).standing is Standing.RESTORED


def test_an_older_state_lasts_until_a_leader_has_seen_to_it() -> None:
    lost = replace(JOINED, proven=True).looked(MARK, FENCE, None, leads=True, lost=True)
    assert (lost.standing, lost.behind) == (Standing.RESTORED, True)
    assert lost.looked(MARK, FENCE, None, leads=True).behind, "this node leads, and has not caught up"
    assert not lost.looked(MARK, FENCE, None, leads=False).behind, "another leader sees to it"
    caught_up = lost.caught_up(MARK)
    assert not caught_up.behind
    assert caught_up.looked(MARK, FENCE, None, leads=True).standing is Standing.ACCEPTED
    later = replace(MARK, version=6)
    assert caught_up.identified(OURS).looked(later, FENCE, None, leads=True).standing is Standing.SAME


def test_storage_that_was_accepted_is_another_one_until_that_is_written_there() -> None:
    moved = replace(JOINED, identity=OTHERS).moved(MARK)
    assert moved.moving
    assert moved.looked(MARK, FENCE, None, leads=True).standing is Standing.ACCEPTED
    assert not moved.identified(replace(OTHERS, id="new")).moving


@pytest.mark.parametrize(
    ("identity", "words"),
    [
        (replace(OURS, format=10), "storage has format version 10, but this release reads only up to"),
        (replace(OURS, restoring="b1"), "storage is being restored from a backup"),
    ],
)
def test_nobody_uses_records_that_are_too_new_or_incomplete(identity: StorageIdentity, words: str) -> None:
    assert words in replace(JOINED, identity=identity).why_not(MARK, reads=9)
    assert JOINED.why_not(MARK, reads=9) == ""
