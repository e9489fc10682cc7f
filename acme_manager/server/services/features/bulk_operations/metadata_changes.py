"""Changes the labels or the owner of many certificates.

Nothing is ordered, so callers wait, and no record is needed. If the request times out or the leader fails, repeating
the request changes the remaining certificates.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection

import attrs
import msgspec
import trio
from msgspec.structs import replace

from acme_manager.common.errors import (
    AcmeManagerError,
    CertificateNotFound,
    InvalidRequest,
    StorageUnavailable,
)
from acme_manager.common.util.concurrency import CooperativeIterator, map_concurrently
from acme_manager.domain.certificates.certificate import Certificate, CertificateId
from acme_manager.domain.certificates.labels import apply_label_changes, validate_labels
from acme_manager.domain.limits.sizes import MAX_LABELS_PER_CERTIFICATE
from acme_manager.domain.request_bodies import LabelParams, OperationParams
from acme_manager.server.services.certificates.actions import CertificateService
from acme_manager.server.services.certificates.moves import CertificateMoves
from acme_manager.server.services.features.bulk_operations.actions import BulkOperations
from acme_manager.server.services.features.bulk_operations.selection import compute_selection_digest
from acme_manager.server.services.impact.analysis import ImpactAnalyzer
from acme_manager.server.services.impact.model import Impact

_MAX_CONCURRENT_WRITES = 8
_BULK_CHANGE_TIMEOUT_SECONDS = 15.0  # callers wait a little longer
_MAX_REPORTED_ERRORS = 10


class BulkChangeResult(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The result of a bulk change of labels or owner.

    `left` is the number of certificates that are not processed yet. `failed` is the number of certificates that can't
    be changed. `errors` has the first error messages, by certificate. In a preview, `certificates` has the IDs of the
    certificates that would be changed. Send its `selection` with the change, to change no other certificates.
    The preview of a transfer has an `impact`.
    """

    selected: int
    changed: int
    left: int
    failed: int
    errors: dict[str, str]
    certificates: list[str] = []
    selection: str = ""
    impact: Impact | None = None

    @property
    def error_summary(self) -> str:
        """The errors in one line."""
        return "; ".join(f"{key}: {error}" for key, error in self.errors.items())


async def apply_bulk_change(
    change: Callable[[Certificate], Awaitable[object]],
    certificates: Collection[Certificate],
    *,
    selected: Collection[Certificate],
    is_preview: bool,
) -> BulkChangeResult:
    """Apply a change to certificates concurrently, until a timeout. Raises NotLeader, StorageUnavailable.

    `selected` includes the certificates that need no change.
    """
    done = set[str]()
    errors = dict[str, str]()

    async def change_and_record_result(certificate: Certificate) -> None:
        try:
            await change(certificate)
            done.add(certificate.key)
        except CertificateNotFound:
            done.add(certificate.key)  # deleted concurrently
        except StorageUnavailable:
            raise
        except AcmeManagerError as error:
            errors[certificate.key] = str(error)

    with trio.move_on_after(_BULK_CHANGE_TIMEOUT_SECONDS):
        await map_concurrently(change_and_record_result, certificates, max_concurrency=_MAX_CONCURRENT_WRITES)
    return BulkChangeResult(
        selected=len(selected),
        changed=len(done),
        left=len(certificates) - len(done) - len(errors),
        failed=len(errors),
        errors=dict(sorted(errors.items())[:_MAX_REPORTED_ERRORS]),
        certificates=sorted(done) if is_preview else [],
        selection=await compute_selection_digest(selected) if is_preview else "",
    )


@attrs.frozen(kw_only=True, eq=False, repr=False)
class BulkMetadataChanges:
    """Changes the labels and owners of many certificates. Runs on the leader."""

    operations: BulkOperations
    certificates: CertificateService
    moves: CertificateMoves
    impact: ImpactAnalyzer

    async def change_labels(
        self, params: LabelParams, on_changed: Callable[[Certificate, str], None]
    ) -> BulkChangeResult:
        """Add and remove labels.

        `on_changed` receives each certificate as it was selected, and its new labels. Raises InvalidRequest, NotLeader,
        StorageUnavailable.
        """
        if not params.add and not params.remove:
            raise InvalidRequest("specify the labels to 'add' or to 'remove'", "add")
        added = ",".join(params.add)
        added_count = added.count(",") + 1
        if added_count > MAX_LABELS_PER_CERTIFICATE:
            raise InvalidRequest(
                f"'add' has {added_count} labels; at most {MAX_LABELS_PER_CERTIFICATE} are allowed", "add"
            )
        validate_labels(added)
        removed = frozenset(params.remove)
        await self.operations.wait_until_current()
        selected = await self.operations.list_selected_certificates(params)
        to_change = [
            certificate
            async for certificate in CooperativeIterator(selected)
            if apply_label_changes(certificate.labels, params.add, removed) != certificate.labels
        ]

        async def relabel_certificate(certificate: Certificate) -> None:
            if not params.preview:
                await self.certificates.change_labels(certificate.id, params.add, removed)
                on_changed(certificate, apply_label_changes(certificate.labels, params.add, removed))

        return await apply_bulk_change(relabel_certificate, to_change, selected=selected, is_preview=params.preview)

    async def transfer_certificates(
        self, params: OperationParams, on_transferred: Callable[[Certificate, CertificateId], None]
    ) -> BulkChangeResult:
        """Transfer the selected certificates to the owner `params.to`.

        `on_transferred` receives each moved certificate and its previous ID. Raises InvalidRequest, NotLeader,
        StorageUnavailable.
        """
        await self.operations.wait_until_current()
        self.moves.check_new_owner(params.to, "to")
        selected = await self.operations.list_selected_certificates(params)
        to_transfer = [certificate for certificate in selected if certificate.owner != params.to]

        async def check_and_transfer(certificate: Certificate) -> None:
            moved = await self.moves.move(certificate, replace(certificate, owner=params.to), preview=params.preview)
            if not params.preview:
                on_transferred(moved, certificate.id)

        result = await apply_bulk_change(check_and_transfer, to_transfer, selected=selected, is_preview=params.preview)
        if not params.preview:
            return result
        movable_keys = set(result.certificates)
        movable = [certificate for certificate in to_transfer if certificate.key in movable_keys]
        return replace(result, impact=await self.impact.analyze_transfer(movable))
