"""A node recognizes whether its storage is the cluster's storage, a copy, a restored version or another storage."""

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


def test_identity_round_trips_and_parses_as_an_empty_certificate_for_the_go_program() -> None:
    assert identity_from_json(identity_to_json(IDENTITY) | {"colour": "red"}) == IDENTITY
    assert certificate_from_json(identity_to_json(IDENTITY)).id.owner == ".acme-manager"
    assert keys.IDENTITY.build_path("/certificates/") == "certificates/.acme-manager/identity"


@pytest.mark.parametrize(
    ("field", "value"),
    [*[("id", value) for value in (None, "", 3)], *[("format", value) for value in (None, 0, -1, 1.5, "1", True)]],
)
def test_error_for_a_damaged_identity_names_the_field(field: str, value: Any) -> None:
    with pytest.raises(ValueError, match=rf"\$\.{field}"):
        identity_from_json(identity_to_json(IDENTITY) | {field: value})


OWN_IDENTITY = StorageIdentity(id="ours")
OTHER_IDENTITY = StorageIdentity(id="others")
WATERMARK = StorageWatermark(identity=OWN_IDENTITY, version=5, place="vault")
FENCE = FenceRecord(term=3, holder="n1", voters=("n1",))
JOINED = StorageVerificationState(identity=OWN_IDENTITY, version=5, position_at_join=(0, 5), token_path="tokens")


@pytest.mark.parametrize(
    ("state", "watermark", "expected_status"),
    [
        pytest.param(StorageVerificationState(), None, StorageStatus.SAME, id="new storage and new cluster"),
        pytest.param(JOINED, None, StorageStatus.SAME, id="cluster has no watermark yet"),
        pytest.param(JOINED, WATERMARK, StorageStatus.SAME, id="storage has the leader's last write"),
        pytest.param(
            replace(JOINED, version=4), WATERMARK, StorageStatus.COPY, id="storage never had the leader's last write"
        ),
        pytest.param(
            replace(JOINED, version=4, is_proven_original=True),
            WATERMARK,
            StorageStatus.RESTORED,
            id="original storage has lost a write",
        ),
        pytest.param(
            replace(JOINED, identity=OTHER_IDENTITY), WATERMARK, StorageStatus.OTHER, id="storage of another cluster"
        ),
        pytest.param(replace(JOINED, identity=None), WATERMARK, StorageStatus.OTHER, id="empty storage"),
        pytest.param(
            JOINED, replace(WATERMARK, tokens="tokens"), StorageStatus.SAME, id="same token path as the leader"
        ),
        pytest.param(JOINED, replace(WATERMARK, tokens="token"), StorageStatus.OTHER, id="different token path"),
        pytest.param(
            replace(JOINED, identity=OTHER_IDENTITY, accepted_watermark=(WATERMARK,)),
            WATERMARK,
            StorageStatus.ACCEPTED,
            id="other storage accepted at the current watermark",
        ),
        pytest.param(
            replace(JOINED, identity=OTHER_IDENTITY, accepted_watermark=(None,)),
            WATERMARK,
            StorageStatus.OTHER,
            id="other storage accepted before the current watermark",
        ),
    ],
)
def test_identity_check_classifies_storage(
    state: StorageVerificationState, watermark: StorageWatermark | None, expected_status: StorageStatus
) -> None:
    checked = state.after_watermark_check(watermark, None, None, is_leader=False)
    assert checked.status is expected_status
    assert bool(checked.explain_why_unusable(watermark, max_readable_format=9)) == (
        expected_status in {StorageStatus.COPY, StorageStatus.OTHER}
    )


def test_storage_that_has_shown_a_later_record_is_no_copy() -> None:
    later = replace(WATERMARK, version=6)
    checked = replace(JOINED, version=6).after_watermark_check(later, None, None, is_leader=False)
    assert checked.is_proven_original
    assert (
        replace(checked, version=5).after_watermark_check(later, None, None, is_leader=False).status
        is StorageStatus.RESTORED
    )


def test_rollback_state_lasts_until_leader_handles_it() -> None:
    lost = replace(JOINED, is_proven_original=True).after_watermark_check(
        WATERMARK, FENCE, None, is_leader=True, writes_lost=True
    )
    assert (lost.status, lost.is_rolled_back) == (StorageStatus.RESTORED, True)
    assert lost.after_watermark_check(WATERMARK, FENCE, None, is_leader=True).is_rolled_back, (
        "this node leads, and has not caught up"
    )
    assert not lost.after_watermark_check(WATERMARK, FENCE, None, is_leader=False).is_rolled_back, (
        "another node leads, and repairs the rollback"
    )
    caught_up = lost.after_rollback_acknowledged(WATERMARK)
    assert not caught_up.is_rolled_back
    assert caught_up.after_watermark_check(WATERMARK, FENCE, None, is_leader=True).status is StorageStatus.ACCEPTED
    later = replace(WATERMARK, version=6)
    assert (
        caught_up.after_identity_written(OWN_IDENTITY).after_watermark_check(later, FENCE, None, is_leader=True).status
        is StorageStatus.SAME
    )


def test_accepted_storage_counts_as_different_until_identity_is_written() -> None:
    moved = replace(JOINED, identity=OTHER_IDENTITY).after_storage_adopted(WATERMARK)
    assert moved.is_switching_storage
    assert moved.after_watermark_check(WATERMARK, FENCE, None, is_leader=True).status is StorageStatus.ACCEPTED
    assert not moved.after_identity_written(replace(OTHER_IDENTITY, id="new")).is_switching_storage


@pytest.mark.parametrize(
    ("identity", "message"),
    [
        (replace(OWN_IDENTITY, format=10), "storage has format version 10, but this release reads only up to"),
        (replace(OWN_IDENTITY, restoring="b1"), "storage is being restored from a backup"),
    ],
)
def test_too_new_or_incomplete_records_are_not_used(identity: StorageIdentity, message: str) -> None:
    assert message in replace(JOINED, identity=identity).explain_why_unusable(WATERMARK, max_readable_format=9)
    assert JOINED.explain_why_unusable(WATERMARK, max_readable_format=9) == ""
