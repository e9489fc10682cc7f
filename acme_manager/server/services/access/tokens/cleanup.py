"""Removes expired tokens, and reports tokens that need an administrator's attention."""

from __future__ import annotations

from functools import partial

import structlog
from prometheus_client import CollectorRegistry, Counter, Gauge

from acme_manager.common.errors import AcmeManagerError
from acme_manager.common.ports.cluster import Cluster
from acme_manager.common.util.concurrency import CooperativeIterator, map_concurrently
from acme_manager.domain.access.token import Token
from acme_manager.domain.certificates.certificate import SERVER_OWNER
from acme_manager.server.services.access.offboarding.access_review import RevocationAnalyzer
from acme_manager.server.services.access.tokens.service import Tokens
from acme_manager.server.services.access.tokens.writer import TokenPathListing
from acme_manager.server.services.audit.change import record_system_change
from acme_manager.server.services.audit.log import AuditLog

_log = structlog.get_logger(__name__)

_MAX_CONCURRENT_REMOVALS = 4


class ExpiredTokenCleaner:
    """Reports expired tokens and removes them from the cluster.

    Tokens are refused from the moment they expire, and every node reports them. A day later (the clock may be wrong),
    the leader destroys them in storage and removes them from the shared map. A token on which anything may still
    depend is kept, so that an administrator can extend the token. Tokens whose secret never reached the caller
    are rolled back immediately (writer.py).
    """

    def __init__(
        self,
        tokens: Tokens,
        cluster: Cluster,
        registry: CollectorRegistry,
        audit: AuditLog,
        analyze_revocations: RevocationAnalyzer,
    ) -> None:
        self._tokens = tokens
        self._cluster = cluster
        self._audit = audit
        self._analyze_revocations = analyze_revocations
        self._logged_expired_ids: frozenset[str] = frozenset()
        self._logged_reserved_ids: frozenset[str] = frozenset()
        self._expired_gauge = Gauge(
            "acme_manager_tokens_expired",
            "Number of expired API tokens in storage, including the tokens that are kept for their dependents",
            registry=registry,
        )
        self._removed_counter = Counter(
            "acme_manager_tokens_removed",
            "Number of expired API tokens that this node has removed from storage as the leader",
            registry=registry,
        )
        self._reserved_gauge = Gauge(
            "acme_manager_tokens_reserved",
            f"Number of API tokens with the owner '{SERVER_OWNER}', which is reserved for the server itself. If above "
            "0, replace these tokens with tokens of another owner",
            registry=registry,
        )

    async def report_and_remove_expired(self) -> None:
        """Report expired tokens and, as the leader, remove them.

        A failed removal does not block the others. The first error is raised at the end: StorageUnavailable,
        StorageDenied, OutcomeUnknown.
        """
        self._report_reserved_owner_tokens()
        expired = self._tokens.list_expired_tokens()
        async for token in CooperativeIterator(expired):
            if token.id not in self._logged_expired_ids:
                _log.info(
                    "API token has expired and is refused from now on. If a client still uses the token, extend it "
                    "with 'acme-manager token extend TOKEN'",
                    id=token.id,
                    username=token.username,
                    expired=token.expires,
                )
        self._logged_expired_ids = frozenset(token.id for token in expired)
        if self._cluster.is_leader():
            removable = self._tokens.list_expired_tokens(allow_for_clock_error=True)
            remove_token = partial(self._try_remove_token, self._tokens.create_path_listing())
            results = [
                await self._try_roll_back_writes(),
                *await map_concurrently(remove_token, removable, max_concurrency=_MAX_CONCURRENT_REMOVALS),
            ]
            errors = [error for error in results if error is not None]
            self._expired_gauge.set(len(self._tokens.list_expired_tokens()))
            if errors:
                raise errors[0]
        else:
            self._expired_gauge.set(len(expired))

    def _report_reserved_owner_tokens(self) -> None:
        """Report tokens that earlier releases created with the owner name of the server's own certificates."""
        tokens_by_id = {token.id: token for token in self._tokens.list_tokens_with_reserved_owner()}
        for token_id in tokens_by_id.keys() - self._logged_reserved_ids:
            _log.error(
                "token uses the owner name that is reserved for the server's own certificates. The token can't access "
                "these certificates now, but may have read their keys in an earlier release. Replace it with a token "
                f"of another owner, and renew all certificates of '{SERVER_OWNER}'",
                id=token_id,
                username=tokens_by_id[token_id].username,
                alerted_as="reserved owner",
            )
        self._logged_reserved_ids = frozenset(tokens_by_id)
        self._reserved_gauge.set(len(tokens_by_id))

    async def _try_roll_back_writes(self) -> AcmeManagerError | None:
        try:
            await self._tokens.roll_back_unconfirmed_writes()
        except AcmeManagerError as error:
            _log.error(
                "a token was created or changed, but the caller never received the new secret. The change could not "
                "be rolled back in storage; the rollback will be retried. Check that storage is reachable and "
                "unsealed",
                error=error,
            )
            return error
        return None

    async def _try_remove_token(self, listing: TokenPathListing, token: Token) -> AcmeManagerError | None:
        try:
            (impact,) = await self._analyze_revocations([token])
            if impact.in_use or impact.usage_unknown:
                return None
            with record_system_change(self._audit, "token.expire", token):
                is_removed = await self._tokens.remove_expired_token(token.id, listing)
            if is_removed:
                self._removed_counter.inc()
                _log.info(
                    "expired API token removed from storage. No action is needed", id=token.id, username=token.username
                )
        except AcmeManagerError as error:
            _log.error(
                "expired token could not be removed from storage; the token is refused, and removal will be retried. "
                "Check that storage is reachable and unsealed",
                id=token.id,
                username=token.username,
                error=error,
            )
            return error
        return None
