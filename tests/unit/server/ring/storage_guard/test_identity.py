from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from acme_manager.common.storage import keys
from acme_manager.domain.certificates.certificate import certificate_from_json
from acme_manager.server.ring.election.fence import FenceRecord
from acme_manager.server.ring.storage_guard.identity import (
    StorageIdentity,
    StorageStatus,
    StorageVerificationState,
    StorageWatermark,
    identity_from_json,
    identity_to_json,
)

IDENTITY = StorageIdentity(id="3f2a", format=2, restoring="b1")


def test_a_record_reads_back_and_the_go_program_can_read_it_as_a_certificate_without_contents() -> None:
    assert identity_from_json(identity_to_json(IDENTITY) | {"colour": "red"}) == IDENTITY
    assert certificate_from_json(identity_to_json(IDENTITY)).id.owner == ".acme-manager"
    assert keys.IDENTITY.build_path("/certificates/") == "certificates/.acme-manager/identity"


@pytest.mark.parametrize(
    ("field", "value"),
    [*[("id", value) for value in (None, "", 3)], *[("format", value) for value in (None, 0, -1, 1.5, "1", True)]],
)
def test_a_damaged_record_is_refused_by_the_name_of_the_field(field: str, value: Any) -> None:
    with pytest.raises(ValueError, match=rf"\$\.{field}"):
        identity_from_json(identity_to_json(IDENTITY) | {field: value})


OURS, OTHERS = StorageIdentity(id="ours"), StorageIdentity(id="others")
MARK = StorageWatermark(identity=OURS, version=5, place="vault")
FENCE = FenceRecord(term=3, holder="n1", voters=("n1",))
JOINED = StorageVerificationState(identity=OURS, version=5, position_at_join=(0, 5), token_path="tokens")


@pytest.mark.parametrize(
    ("view", "mark", "standing"),
    [
        pytest.param(StorageVerificationState(), None, StorageStatus.SAME, id="both are new"),
        pytest.param(JOINED, None, StorageStatus.SAME, id="the ring knows of none yet"),
        pytest.param(JOINED, MARK, StorageStatus.SAME, id="it has what the leader wrote"),
        pytest.param(replace(JOINED, version=4), MARK, StorageStatus.COPY, id="it lacks that, and always has"),
        pytest.param(
            replace(JOINED, version=4, is_proven_original=True), MARK, StorageStatus.RESTORED, id="it had more before"
        ),
        pytest.param(replace(JOINED, identity=OTHERS), MARK, StorageStatus.OTHER, id="another cluster wrote there"),
        pytest.param(replace(JOINED, identity=None), MARK, StorageStatus.OTHER, id="it is empty"),
        pytest.param(
            JOINED, replace(MARK, tokens="tokens"), StorageStatus.SAME, id="tokens are where the leader has them"
        ),
        pytest.param(JOINED, replace(MARK, tokens="token"), StorageStatus.OTHER, id="tokens are elsewhere"),
        pytest.param(
            replace(JOINED, identity=OTHERS, accepted_watermark=(MARK,)),
            MARK,
            StorageStatus.ACCEPTED,
            id="it was accepted",
        ),
        pytest.param(
            replace(JOINED, identity=OTHERS, accepted_watermark=(None,)),
            MARK,
            StorageStatus.OTHER,
            id="it was, before others led",
        ),
    ],
)
def test_identity_check_classifies_storage(
    view: StorageVerificationState, mark: StorageWatermark | None, standing: StorageStatus
) -> None:
    checked = view.after_watermark_check(mark, None, None, is_leader=False)
    assert checked.status is standing
    assert bool(checked.explain_why_unusable(mark, max_readable_format=9)) == (
        standing in {StorageStatus.COPY, StorageStatus.OTHER}
    )


def test_storage_that_has_shown_a_later_record_is_no_copy() -> None:
    later = replace(MARK, version=6)
    checked = replace(JOINED, version=6).after_watermark_check(later, None, None, is_leader=False)
    assert checked.is_proven_original
    assert (
        replace(checked, version=5).after_watermark_check(later, None, None, is_leader=False).status
        is StorageStatus.RESTORED
    )


def test_rollback_state_lasts_until_leader_handles_it() -> None:
    lost = replace(JOINED, is_proven_original=True).after_watermark_check(
        MARK, FENCE, None, is_leader=True, writes_lost=True
    )
    assert (lost.status, lost.is_rolled_back) == (StorageStatus.RESTORED, True)
    assert lost.after_watermark_check(MARK, FENCE, None, is_leader=True).is_rolled_back, (
        "this node leads, and has not caught up"
    )
    assert not lost.after_watermark_check(MARK, FENCE, None, is_leader=False).is_rolled_back, (
        "another leader sees to it"
    )
    caught_up = lost.after_rollback_acknowledged(MARK)
    assert not caught_up.is_rolled_back
    assert caught_up.after_watermark_check(MARK, FENCE, None, is_leader=True).status is StorageStatus.ACCEPTED
    later = replace(MARK, version=6)
    assert (
        caught_up.after_identity_written(OURS).after_watermark_check(later, FENCE, None, is_leader=True).status
        is StorageStatus.SAME
    )


def test_accepted_storage_counts_as_different_until_identity_is_written() -> None:
    moved = replace(JOINED, identity=OTHERS).after_storage_adopted(MARK)
    assert moved.is_switching_storage
    assert moved.after_watermark_check(MARK, FENCE, None, is_leader=True).status is StorageStatus.ACCEPTED
    assert not moved.after_identity_written(replace(OTHERS, id="new")).is_switching_storage


@pytest.mark.parametrize(
    ("identity", "words"),
    [
        (replace(OURS, format=10), "storage has format version 10, but this release reads only up to"),
        (replace(OURS, restoring="b1"), "storage is being restored from a backup"),
    ],
)
def test_too_new_or_incomplete_records_are_not_used(identity: StorageIdentity, words: str) -> None:
    assert words in replace(JOINED, identity=identity).explain_why_unusable(MARK, max_readable_format=9)
    assert JOINED.explain_why_unusable(MARK, max_readable_format=9) == ""
