"""Replaces the key of one certificate, or revokes the certificates of one host.

Both are bulk operations on a fixed list of certificates. So they are stored before anything happens, survive a change
of leader, are retried while a CA is down, and don't count towards the rate limits of tokens.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from datetime import timedelta

import attrs
from msgspec.structs import replace

from acme_manager.domain import formats
from acme_manager.domain.bulk_operation import Operation, OperationKind, OperationState, Selector
from acme_manager.domain.certificate import Certificate, StoredCertificate
from acme_manager.domain.request import Reason
from acme_manager.domain.times import milliseconds
from acme_manager.domain.token import Token
from acme_manager.errors import AcmeManagerError, Conflict, RateLimited
from acme_manager.services.bulk_operations.actions import Operations
from acme_manager.services.bulk_operations.progress import Survey
from acme_manager.services.certificates.actions import Certificates
from acme_manager.services.runtime.dependencies import Base

# Without these limits, a token could use key replacements to get around its rate limit, or to slow down the leader.
MAX_KEY_REPLACEMENTS_PER_DAY = 5  # for each certificate
MAX_OPEN_PER_OWNER = 100
_DAY_MILLISECONDS = timedelta(days=1) // timedelta(milliseconds=1)

Preparation = Callable[[], Awaitable[None]]


async def _nothing() -> None:
    """Do nothing. The default for `before_start`."""


@attrs.frozen(kw_only=True, eq=False, repr=False)
class Emergencies:
    """Starts emergency key replacements and revocations on the leader.

    Callers check the permissions. All certificates of one call have the same owner.
    """

    base: Base
    operations: Operations
    certificates: Certificates

    async def readers(self, certificate: Certificate) -> Sequence[Token]:
        """Return the valid tokens that can read a new key which the server generates for a certificate."""
        operation = self._operation(OperationKind.REPLACE, [certificate], Reason.keyCompromise, "")
        tracker = await Survey.of(self.base.state, operation, self.base.clock)
        return await tracker.readers()

    async def replace_keys(
        self,
        certificates: Sequence[Certificate],
        reason: Reason,
        by: str,
        *,
        limited: bool = False,
        first: Preparation = _nothing,
    ) -> Operation:
        """Reissue certificates with new keys, and revoke each old one as soon as its successor is stored.

        `before_start` runs after all checks have passed. If the same operation is already running, it is returned.
        `enforce_limits` applies the limits for callers who are not administrators.

        Raises RateLimited, Conflict, NotLeader, StorageUnavailable.
        """
        draft = self._operation(OperationKind.REPLACE, certificates, reason, by)
        running = self._running_like(draft, certificates)
        if running:
            await first()
            return running
        if limited:
            self._check_limits(draft)
        with_host_keys = [certificate for certificate in certificates if certificate.csr]
        if with_host_keys and reason is not Reason.keyCompromise and self.base.ring.format() < formats.KEY_REPLACEMENTS:
            raise Conflict(
                "until every node runs this version of ACME Manager, a host's key can be replaced only with the reason"
                " 'keyCompromise': choose that reason, or upgrade the other nodes"
            )
        operation = await self.operations.start_emergency(draft, first)
        for certificate in with_host_keys:
            await self._wake_agents(certificate)
        return operation

    async def revoke(self, certificates: Sequence[Certificate], reason: Reason, by: str) -> Operation:
        """Start an operation that revokes and deletes certificates. Raises Conflict, NotLeader, StorageUnavailable."""
        draft = self._operation(OperationKind.REVOKE, certificates, reason, by)
        return await self.operations.start_emergency(draft, _nothing)

    def _operation(
        self, kind: OperationKind, certificates: Sequence[Certificate], reason: Reason, by: str
    ) -> Operation:
        if self.base.ring.format() < formats.CALM_OPERATIONS:  # older nodes would select all of the owner's
            raise Conflict(
                "this action is not possible until every node runs this version of ACME Manager: upgrade the other"
                " nodes and retry, or use a bulk operation instead"
            )
        now = milliseconds(self.base.clock.now())
        last_issued_at = max(certificate.issued_at for certificate in certificates)
        keys = tuple(sorted(certificate.key for certificate in certificates))
        return Operation(
            id="new",
            kind=kind,
            selector=Selector(owners=(certificates[0].owner,), keys=keys),
            revoke=kind is OperationKind.REPLACE,
            new_key=kind is OperationKind.REPLACE,
            reason=reason,
            created_by=by,
            started_at=max(now, last_issued_at + 1),  # covers the current certificates even if a clock was ahead
            total=len(keys),
            since=now,
        )

    def _running_like(self, wanted: Operation, certificates: Sequence[Certificate]) -> Operation | None:
        """Return a running operation that does the same as `draft`, and has not reached these certificates yet."""
        state = self.base.state
        for operation in state.open_operations:
            same = (operation.kind, operation.selector, operation.reason) == (
                wanted.kind,
                wanted.selector,
                wanted.reason,
            )
            pending = all(operation.covers(certificate, state.renewal(certificate)) for certificate in certificates)
            if same and pending and operation.state is OperationState.RUNNING:
                return operation
        return None

    def _check_limits(self, wanted: Operation) -> None:
        """Raise Conflict or RateLimited if the owner has too many key replacements."""
        owners = wanted.selector.owners
        earlier = [
            operation
            for operation in self.operations.list()
            if operation.is_emergency and operation.selector.owners == owners
        ]
        if sum(not operation.state.over for operation in earlier) >= MAX_OPEN_PER_OWNER:
            raise Conflict(
                f"'{owners[0]}' has {MAX_OPEN_PER_OWNER} key replacements in progress: ask an administrator to replace "
                "this key"
            )
        starts = [operation.started_at for operation in earlier if operation.selector == wanted.selector]
        recent = [start for start in starts if 0 <= wanted.started_at - start < _DAY_MILLISECONDS]
        if len(recent) >= MAX_KEY_REPLACEMENTS_PER_DAY:
            raise RateLimited(
                f"the key of this certificate was replaced {len(recent)} times within a day: ask an administrator to "
                "replace it again",
                (min(recent) + _DAY_MILLISECONDS - wanted.started_at) / 1000,
            )

    async def _wake_agents(self, certificate: Certificate) -> None:
        """Change a certificate's `updated_at`, so that the agents that wait for a change run at once."""

        def bump_updated_at(stored: StoredCertificate) -> StoredCertificate:
            updated_at = max(milliseconds(self.base.clock.now()), stored.certificate.updated_at + 1)
            return attrs.evolve(stored, certificate=replace(stored.certificate, updated_at=updated_at))

        with suppress(AcmeManagerError):  # agents also see the operation at their next scheduled run
            await self.certificates.rewrite(certificate.id, bump_updated_at)
