"""A bulk operation touches exactly the certificates that were selected when it was confirmed."""

from __future__ import annotations

import msgspec
import pytest
import trio

from acme_manager.domain.bulk_operations.confirmed_selection import MAX_CONFIRMED_BYTES, MAX_SELECTOR_BYTES_WITH_DIGESTS
from acme_manager.domain.bulk_operations.operation import BulkOperationKind
from acme_manager.domain.certificates.certificate import CertificateId
from acme_manager.domain.limits.sizes import KIB, MAX_SECRET_BYTES
from acme_manager.domain.request_bodies import OperationParams
from acme_manager.server.services.features.bulk_operations import selection
from tests.unit.server.services.features.bulk_operations.harness import open_operating
from tests.unit.server.services.harness import ALICE


@pytest.mark.exhaustive
@pytest.mark.parametrize("kind", ["revoke", "replace"])
async def test_later_edits_change_nothing_about_the_selection(autojump_clock: trio.abc.Clock, kind: str) -> None:
    async with open_operating(run=False) as operating:
        harness = operating.renewing.harness
        unlabelled, renamed, restored, labelled = await operating.make(4, labels="old=yes")
        await harness.certificates.change_labels(labelled.id, [], ["old"])
        await harness.removal.delete(restored.id, revoke=False)
        await operating.start(kind, labels=("old=yes",))
        await harness.certificates.change_labels(labelled.id, ["old=yes"], [])
        await harness.certificates.change_labels(unlabelled.id, [], ["old"])
        await harness.services.certificates.restoration.restore(restored.id, ALICE)
        await harness.services.certificate_moves.rename(
            renamed.id, CertificateId("alice", name="new"), versions=None, preview=False
        )
    async with open_operating(storage=harness.storage, ca=harness.ca) as next_leader:
        await trio.sleep(600)
        state, progress = await next_leader.get_status()
        assert (state, progress.summary) == ("done", "2 of 2 done")
        untouched = {certificate.serial for certificate in next_leader.certificates if not certificate.renewal_count}
        assert untouched == {restored.serial, labelled.serial}


@pytest.mark.exhaustive
async def test_preview_warns_if_the_selection_cannot_be_recorded(
    autojump_clock: trio.abc.Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with open_operating() as operating:
        harness = operating.renewing.harness
        await operating.make(2, labels="old=yes")
        monkeypatch.setattr(selection, "MAX_CONFIRMED_BYTES", 8)
        preview = await harness.operations.preview_operation(BulkOperationKind.REVOKE, OperationParams(labels=("old",)))
        assert "will join this operation" in " ".join(preview.warnings)
        assert (await operating.start("revoke", labels=("old",))).confirmed is None
        await trio.sleep(600)
        assert operating.certificates == []


def test_largest_selection_fits_into_a_secret() -> None:
    assert (
        len(msgspec.json.encode(bytes(MAX_CONFIRMED_BYTES))) + MAX_SELECTOR_BYTES_WITH_DIGESTS
        < MAX_SECRET_BYTES - 16 * KIB
    )
