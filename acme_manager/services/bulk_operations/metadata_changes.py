"""Changes the labels or the owner of many certificates.

Nothing is ordered, so callers wait, and no record is needed. If the request times out or the leader fails, repeating
the request changes the remaining certificates.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection
from functools import partial

import attrs
import msgspec
import trio
from msgspec.structs import replace

from acme_manager.domain.certificate import (
    RESERVED_OWNER_MESSAGE,
    SERVER_OWNER,
    Certificate,
    CertificateId,
    is_server_certificate,
)
from acme_manager.domain.confusables import format_did_you_mean
from acme_manager.domain.issued import list_current_and_previous_serials
from acme_manager.domain.labels import apply_label_changes, validate_labels
from acme_manager.domain.request import (
    LabelParams,
    OperationParams,
)
from acme_manager.domain.restrictions import build_administrator_token
from acme_manager.domain.times import to_unix_milliseconds
from acme_manager.errors import (
    AcmeManagerError,
    CertificateNotFound,
    Conflict,
    InvalidRequest,
    StorageUnavailable,
)
from acme_manager.services.access.owners import OwnerDirectory
from acme_manager.services.access.restore_review import RestoreReviews
from acme_manager.services.activity.host_reports import HostReportRegistry
from acme_manager.services.bulk_operations.actions import BulkOperations
from acme_manager.services.certificates.actions import CertificateService
from acme_manager.services.orders.issuing import IssuanceService
from acme_manager.services.runtime.dependencies import NodeDeps
from acme_manager.services.runtime.jobs import Job
from acme_manager.util.concurrency import map_concurrently

_MAX_CONCURRENT_WRITES = 8
_BULK_CHANGE_TIMEOUT_SECONDS = 15.0  # callers wait a little longer
_MAX_REPORTED_ERRORS = 10


class BulkChangeResult(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The result of a bulk change of labels or owner.

    `left` is the number of certificates that are not processed yet. `failed` is the number of certificates that can't
    be changed. `errors` has the first error messages, by certificate. In a preview, `certificates` has the IDs of the
    certificates that would be changed.
    """

    selected: int
    changed: int
    left: int
    failed: int
    errors: dict[str, str]
    certificates: list[str] = []

    @property
    def error_summary(self) -> str:
        """The errors in one line."""
        return "; ".join(f"{key}: {error}" for key, error in self.errors.items())


async def apply_bulk_change(
    change: Callable[[Certificate], Awaitable[object]],
    certificates: Collection[Certificate],
    *,
    selected_count: int,
    is_preview: bool,
) -> BulkChangeResult:
    """Apply a change to certificates concurrently, until a timeout. Raises NotLeader, StorageUnavailable.

    `selected_count` includes the selected certificates that need no change.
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
        selected=selected_count,
        changed=len(done),
        left=len(certificates) - len(done) - len(errors),
        failed=len(errors),
        errors=dict(sorted(errors.items())[:_MAX_REPORTED_ERRORS]),
        certificates=sorted(done) if is_preview else [],
    )


@attrs.frozen(kw_only=True, eq=False, repr=False)
class BulkMetadataChanges:
    """Changes the labels and owners of many certificates. Runs on the leader."""

    deps: NodeDeps
    issuing: IssuanceService
    operations: BulkOperations
    certificates: CertificateService
    owners: OwnerDirectory
    reports: HostReportRegistry
    restore_reviews: RestoreReviews

    async def change_labels(self, params: LabelParams) -> BulkChangeResult:
        """Add and remove labels. Raises InvalidRequest, NotLeader, StorageUnavailable."""
        if not params.add and not params.remove:
            raise InvalidRequest("specify the labels to 'add' or to 'remove'", "add")
        validate_labels(",".join(params.add))
        await self.operations.wait_until_current()
        selected = await self.operations.list_selected_certificates(params)
        to_change = [
            certificate
            for certificate in selected
            if apply_label_changes(certificate.labels, params.add, params.remove) != certificate.labels
        ]

        async def relabel_certificate(certificate: Certificate) -> None:
            if not params.preview:
                await self.certificates.change_labels(certificate.id, params.add, params.remove)

        return await apply_bulk_change(
            relabel_certificate, to_change, selected_count=len(selected), is_preview=params.preview
        )

    async def transfer_certificates(
        self, params: OperationParams, on_transferred: Callable[[str, str], None]
    ) -> BulkChangeResult:
        """Transfer the selected certificates to the owner `params.to`.

        `on_transferred` receives each certificate's old and new key. Raises InvalidRequest, NotLeader,
        StorageUnavailable.
        """
        await self.operations.wait_until_current()
        owners = self.owners.list_owners()
        if params.to == SERVER_OWNER:
            raise InvalidRequest(f"invalid 'to' parameter: '{SERVER_OWNER}' {RESERVED_OWNER_MESSAGE}", "to")
        if params.to not in owners:
            suggestion = format_did_you_mean(params.to, owners)
            raise InvalidRequest(
                "'to' must name an existing owner: no certificate, token, team or SSO group has this "
                f"owner{suggestion}",
                "to",
            )
        selected = await self.operations.list_selected_certificates(params)
        to_transfer = [certificate for certificate in selected if certificate.owner != params.to]
        authorization = self.certificates.authorization

        async def check_and_transfer(certificate: Certificate) -> None:
            moved = replace(certificate, owner=params.to)
            self._check_no_client_uses_certificate(certificate, params.to)
            self.restore_reviews.reject_held_names(None, certificate, certificate)
            authorization.authorize_certificate(build_administrator_token(params.to), moved)
            if is_server_certificate(certificate):
                raise InvalidRequest("this is the server's own TLS certificate, which can't be transferred")
            if self.deps.state.is_key_disclosed(certificate):
                raise InvalidRequest(
                    "the certificate's private key was exposed: replace the key first, then transfer the certificate"
                )
            self.deps.issuers.solver_for(replace(moved, issuer=moved.next_issuer))
            if not params.preview:
                work = partial(self._move_to_owner, certificate.id, params.to)
                with authorization.reserve_quota(moved):
                    transferred = await self.deps.jobs.run_or_join(certificate.key, ("transfer", params.to), work)
                on_transferred(certificate.key, transferred.key)

        return await apply_bulk_change(
            check_and_transfer, to_transfer, selected_count=len(selected), is_preview=params.preview
        )

    def _check_no_client_uses_certificate(self, certificate: Certificate, new_owner: str) -> None:
        """Raise InvalidRequest if an agent or ACME client would order the certificate again for the old owner."""
        if certificate.acme_account:
            raise InvalidRequest(
                "an ACME client renews this certificate, so it can't be transferred. Register that client again with "
                f"EAB credentials of '{new_owner}' (/ui/manual/deployment/acme-server.html), order a new certificate, "
                "then delete this one"
            )
        for host, installed in self.reports.hosts_with_certificate(certificate.id):
            if not self.reports.is_offline(host, (installed,)):
                raise InvalidRequest(
                    f"the host {host.report.host} uses this certificate, so it can't be transferred: request the "
                    f"host's certificates again for '{new_owner}', give its agent a token of '{new_owner}', then "
                    "delete the old certificates"
                )

    async def _move_to_owner(
        self, certificate_id: CertificateId, new_owner: str, _job: Job[Certificate]
    ) -> Certificate:
        """Move a certificate and its private key to another owner's storage path. Nothing is ordered.

        The old owner keeps nothing that could restore or revoke the certificate. Repeating the call completes an
        interrupted transfer, even if either copy was renewed since: the newest copy stays.

        Raises CertificateNotFound, Conflict if the new owner has a different certificate under that name, StaleVersion,
        StorageUnavailable, StorageDenied.
        """
        store = self.issuing.store
        orders = self.issuing.open_orders
        new_id = replace(certificate_id, owner=new_owner)
        now = to_unix_milliseconds(self.deps.clock.now())
        async with self.deps.jobs.record_locks.hold(certificate_id.key):
            stored, _ = await store.read_version(certificate_id)
            if stored is None:
                raise CertificateNotFound(certificate_id.key)
            current = stored.certificate
            moved = replace(current, owner=new_owner, updated_at=now, others="")
            existing, version = await store.read_version(new_id)
            if existing is not None and not {*list_current_and_previous_serials(existing.certificate)} & {
                *list_current_and_previous_serials(current)
            }:
                raise Conflict(
                    f"a different certificate {new_id.key} already exists: delete one of the two certificates, then "
                    "repeat the transfer"
                )
            if existing is None or existing.certificate.issued_at < current.issued_at:
                await orders.revocations.transfer_revocation_copies(
                    certificate_id, new_owner, list_current_and_previous_serials(moved)
                )
                await store.write(attrs.evolve(stored, certificate=moved, issued=""), expected=version)
            else:
                await orders.revocations.transfer_revocation_copies(
                    certificate_id, new_owner, list_current_and_previous_serials(existing.certificate)
                )
                store.publish(existing)
            await orders.withdraw(certificate_id)
            await store.purge(certificate_id)
        return moved
