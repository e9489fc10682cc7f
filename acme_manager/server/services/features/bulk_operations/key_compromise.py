"""Replaces the key of one certificate, or revokes the certificates of one host.

Both are bulk operations on a fixed list of certificates. So they are stored before anything happens, survive a change
of leader, are retried while a CA is down, and don't count towards the rate limits of tokens.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress

import attrs
from msgspec.structs import replace

from acme_manager.common.errors import AcmeManagerError, Conflict, RateLimited
from acme_manager.domain.bulk_operations.operation import (
    BulkOperation,
    BulkOperationKind,
    BulkOperationState,
    CertificateSelector,
)
from acme_manager.domain.certificates.certificate import Certificate, StoredCertificate
from acme_manager.domain.request_bodies import RevocationReason
from acme_manager.domain.times import MILLISECONDS_PER_DAY, to_unix_milliseconds
from acme_manager.server.services.certificates.actions import CertificateService
from acme_manager.server.services.certificates.leaked_keys import LeakedKeyTracker
from acme_manager.server.services.collections.batch import write_batch
from acme_manager.server.services.features.bulk_operations.actions import BulkOperations
from acme_manager.server.services.features.bulk_operations.directives import BulkDirectives
from acme_manager.server.services.features.bulk_operations.progress import BulkProgressTracker, KeyReaderToken
from acme_manager.server.services.runtime.dependencies import NodeDeps

# Without these limits, a token could use key replacements to get around its rate limit, or to slow down the leader.
MAX_KEY_REPLACEMENTS_PER_DAY = 5  # for each certificate
MAX_OPEN_PER_OWNER = 100

Preparation = Callable[[], Awaitable[None]]


async def _do_nothing() -> None:
    """Do nothing. The default for `before_start`."""


@attrs.frozen(kw_only=True, eq=False, repr=False)
class KeyCompromiseActions:
    """Starts emergency key replacements and revocations on the leader.

    Callers check the permissions. All certificates of one call have the same owner.
    """

    deps: NodeDeps
    directives: BulkDirectives
    operations: BulkOperations
    certificates: CertificateService
    leaked_keys: LeakedKeyTracker

    async def list_tokens_reading_new_key(self, certificate: Certificate) -> Sequence[KeyReaderToken]:
        """Return the valid tokens that can read a certificate's new key, or the token that supplies that key."""
        operation = self._build_draft_operation(
            BulkOperationKind.REPLACE, [certificate], RevocationReason.keyCompromise, ""
        )
        tracker = await BulkProgressTracker.create_and_scan(self.deps.state, operation, self.deps.clock)
        return await tracker.list_tokens_reading_new_keys()

    async def replace_keys(
        self,
        certificates: Sequence[Certificate],
        reason: RevocationReason,
        by: str,
        *,
        enforce_limits: bool = False,
        before_start: Preparation = _do_nothing,
    ) -> BulkOperation:
        """Reissue certificates with new keys, and revoke each old one as soon as its successor is stored.

        `before_start` runs after all checks have passed. If the same operation is already running, it is returned.
        `enforce_limits` applies the limits for callers who are not administrators.

        Raises RateLimited, Conflict, NotLeader, StorageUnavailable.
        """
        draft = self._build_draft_operation(BulkOperationKind.REPLACE, certificates, reason, by)
        running = self._find_equivalent_running_operation(draft, certificates)
        if running:
            await before_start()
            await self._record_leaked_imported_keys(certificates)
            return running
        if enforce_limits:
            self._check_key_replacement_limits(draft)
        with_host_keys = [certificate for certificate in certificates if not certificate.has_managed_key]
        operation = await self.operations.start_emergency(draft, before_start)
        for certificate in with_host_keys:
            await self._wake_agents(certificate)
        await self._record_leaked_imported_keys(certificates)
        return operation

    async def revoke_certificates(
        self, certificates: Sequence[Certificate], reason: RevocationReason, by: str
    ) -> BulkOperation:
        """Start an operation that revokes and deletes certificates. Raises Conflict, NotLeader, StorageUnavailable."""
        draft = self._build_draft_operation(BulkOperationKind.REVOKE, certificates, reason, by)
        operation = await self.operations.start_emergency(draft, _do_nothing)
        await self._record_leaked_imported_keys(certificates)
        return operation

    async def _record_leaked_imported_keys(self, certificates: Sequence[Certificate]) -> None:
        """Refuse the compromised keys of imported certificates before the caller gets the response."""
        async with write_batch() as batch:
            with suppress(AcmeManagerError):  # the tracker's next run records the keys too
                for certificate in certificates:
                    await self.leaked_keys.record_imported_key_if_leaked(batch, certificate)

    def _build_draft_operation(
        self, kind: BulkOperationKind, certificates: Sequence[Certificate], reason: RevocationReason, by: str
    ) -> BulkOperation:
        now = to_unix_milliseconds(self.deps.clock.now())
        last_issued_at = max(certificate.issued_at for certificate in certificates)
        keys = tuple(sorted(certificate.key for certificate in certificates))
        return BulkOperation(
            id="new",
            kind=kind,
            selector=CertificateSelector(owners=(certificates[0].owner,), keys=keys),
            revoke=kind is BulkOperationKind.REPLACE,
            new_key=kind is BulkOperationKind.REPLACE,
            reason=reason,
            created_by=by,
            started_at=max(now, last_issued_at + 1),  # covers the current certificates even if a clock was ahead
            total=len(keys),
            since=now,
        )

    def _find_equivalent_running_operation(
        self, draft: BulkOperation, certificates: Sequence[Certificate]
    ) -> BulkOperation | None:
        """Return a running operation that does the same as `draft`, and has not reached these certificates yet."""
        state = self.deps.state
        for operation in self.directives.open:
            same = (operation.kind, operation.selector, operation.reason) == (
                draft.kind,
                draft.selector,
                draft.reason,
            )
            pending = all(
                operation.is_pending_for(certificate, state.get_renewal_state(certificate))
                for certificate in certificates
            )
            if same and pending and operation.state is BulkOperationState.RUNNING:
                return operation
        return None

    def _check_key_replacement_limits(self, draft: BulkOperation) -> None:
        """Raise Conflict or RateLimited if the owner has too many key replacements."""
        owners = draft.selector.owners
        earlier = [
            operation
            for operation in self.operations.list_operations()
            if operation.is_emergency and operation.selector.owners == owners
        ]
        if sum(not operation.state.is_final for operation in earlier) >= MAX_OPEN_PER_OWNER:
            raise Conflict(
                f"'{owners[0]}' has {MAX_OPEN_PER_OWNER} key replacements in progress: ask an administrator to replace "
                "this key"
            )
        starts = [operation.started_at for operation in earlier if operation.selector == draft.selector]
        recent = [start for start in starts if 0 <= draft.started_at - start < MILLISECONDS_PER_DAY]
        if len(recent) >= MAX_KEY_REPLACEMENTS_PER_DAY:
            raise RateLimited(
                f"the key of this certificate was replaced {len(recent)} times within a day: ask an administrator to "
                "replace it again",
                (min(recent) + MILLISECONDS_PER_DAY - draft.started_at) / 1000,
            )

    async def _wake_agents(self, certificate: Certificate) -> None:
        """Change a certificate's `updated_at`, so that the agents that wait for a change run at once."""

        def bump_updated_at(stored: StoredCertificate) -> StoredCertificate:
            updated_at = max(to_unix_milliseconds(self.deps.clock.now()), stored.certificate.updated_at + 1)
            return attrs.evolve(stored, certificate=replace(stored.certificate, updated_at=updated_at))

        with suppress(AcmeManagerError):  # agents also see the operation at their next scheduled run
            await self.certificates.modify_record(certificate.id, bump_updated_at)
