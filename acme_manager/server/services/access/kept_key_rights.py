"""Lets tokens keep the keys of restricted issuers that they have downloaded before such keys needed a grant.

The rights are stored before the rule takes effect, so no deployment stops. Every step can be repeated by any leader.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from datetime import datetime, timedelta

import attrs
import structlog

from acme_manager.common.errors import StorageUnavailable
from acme_manager.common.util.concurrency import CooperativeIterator, raise_on_timeout
from acme_manager.domain.access.token import Scope, Token
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.certificates.identity import derive_uid
from acme_manager.domain.times import to_unix_milliseconds
from acme_manager.server.services.access.restricted_keys import KeptKeyRight, KeyRuleStart, RestrictedKeys
from acme_manager.server.services.activity.fetches import CertificateFetchLog
from acme_manager.server.services.audit.access_index import AccessEventScan
from acme_manager.server.services.audit.log import AuditLog
from acme_manager.server.services.runtime.dependencies import NodeDeps

_log = structlog.get_logger(__name__)

_AUDIT_SEARCH_TIMEOUT_SECONDS = 600.0
_SETTLING_TIME = timedelta(minutes=2)  # until the other nodes have passed on their last records of downloads
_START_TOLERANCE = timedelta(seconds=10)  # for storing the start, and for the clocks of the other nodes


@attrs.frozen(kw_only=True, eq=False, repr=False)
class KeptKeyRights:
    """Runs on the leader. Methods raise the errors of storage.

    `list_host_tokens` returns the tokens of the hosts that report a certificate, once `load_reports` has returned.
    """

    deps: NodeDeps
    restricted_keys: RestrictedKeys
    audit: AuditLog
    fetches: CertificateFetchLog
    load_reports: Callable[[], Awaitable[object]]
    list_host_tokens: Callable[[Certificate], Iterable[Token]]

    async def record_earlier_downloads(self) -> None:
        """Store the rights, and put the rule into effect. Later, add the downloads that were in progress meanwhile."""
        starts = self.restricted_keys.start
        start = starts.table.get("")
        if (start is not None and start.is_settled) or not self._has_all_certificates():
            return
        now = self.deps.clock.now
        if start is not None and now() < start.at + _SETTLING_TIME:
            return
        if start is None and starts.is_damaged:  # the rule is in effect, and later downloads must give no right
            await starts.edit("", lambda _: KeyRuleStart(at=now(), is_settled=True))
            return
        certificates = await self._list_affected_certificates()
        if certificates:
            rights = await self._find_rights(certificates, start.at + _START_TOLERANCE if start else None)
            await self.restricted_keys.kept_rights.edit_many(rights, lambda key, _stored: rights[key])
        is_settled = start is not None or not certificates
        await starts.edit("", lambda _: KeyRuleStart(at=start.at if start else now(), is_settled=is_settled))

    async def remove_superseded_rights(self) -> None:
        """Remove the rights of revoked tokens, and those that would outlast the withdrawal of a newer grant."""
        kept_rights = self.restricted_keys.kept_rights
        if not len(kept_rights.table) or not self._has_all_certificates():
            return
        certificates = {certificate.ref.uid: certificate for certificate in await self._list_affected_certificates()}
        superseded = []
        async for key, right in CooperativeIterator(tuple(kept_rights.table.items())):
            token = self.deps.state.tokens.get(right.token_id)
            certificate = certificates.get(right.certificate_uid)
            if token is None or (certificate and self.restricted_keys.has_explicit_right(token, certificate)):
                superseded.append(key)
        await kept_rights.edit_many(superseded, lambda _key, _stored: None)

    def _has_all_certificates(self) -> bool:
        term = self.deps.ring.leader_term()
        return term is not None and self.deps.state.get_load_complete_stamp(term) is not None

    async def _list_affected_certificates(self) -> list[Certificate]:
        """Return the certificates whose key is protected, or will be after the next renewal."""
        restricted = {name for name, issuer in self.deps.settings.issuers.items() if issuer.restricted}
        return [
            certificate
            async for certificate in CooperativeIterator(tuple(self.deps.state.certificates.records()))
            if self.restricted_keys.is_protected(certificate)
            or (certificate.is_key_on_server and certificate.next_issuer in restricted)
        ]

    async def _find_rights(
        self, certificates: Collection[Certificate], until: datetime | None
    ) -> Mapping[str, KeptKeyRight]:
        """Return the missing rights by key, for all downloads or for the downloads until a time.

        The audit log may be disabled for keys, or have expired, so the last callers and the hosts' reports count too.
        A report has no time of the download, and any token can send one: reports count only before the rule applies.
        """
        until_ms = math.inf if until is None else to_unix_milliseconds(until)
        audited_token_ids = await self._read_audited_downloads(until_ms)
        await self.load_reports()
        rights = {}
        async for certificate in CooperativeIterator(certificates):
            token_ids = set(audited_token_ids.get(certificate.ref.uid, ()))
            for fetch in self.fetches.latest_fetches(certificate.id):
                if (fetch.key_copy or fetch.is_from_agent) and fetch.at <= until_ms:
                    token_ids.add(fetch.token_id)
            if until is None:
                token_ids.update(token.id for token in self.list_host_tokens(certificate))
            for token in filter(None, map(self.deps.state.tokens.get, token_ids)):
                if needs_kept_right(self.restricted_keys, token, certificate):
                    right = KeptKeyRight(token_id=token.id, certificate_uid=certificate.ref.uid)
                    rights[right.key] = right
        return rights

    async def _read_audited_downloads(self, until_ms: float) -> Mapping[str, Collection[str]]:
        """Return the IDs of the tokens that have received a key, by the UID of the certificate."""
        scan = AccessEventScan()
        with raise_on_timeout(
            _AUDIT_SEARCH_TIMEOUT_SECONDS, StorageUnavailable("the search of the audit log has timed out")
        ):
            await self.audit.scan_access_events(scan)
        if not scan.is_complete:
            _log.info("only a part of the audit log could be searched for downloads of restricted issuers' keys")
        token_ids = defaultdict[str, set[str]](set)
        async for event in CooperativeIterator(scan.events):
            if event.token_id and event.is_key_download and not event.has_failed and event.at <= until_ms:
                token_ids[event.object_uid or derive_uid(event.object)].add(event.token_id)
        return token_ids


def needs_kept_right(restricted_keys: RestrictedKeys, token: Token, certificate: Certificate) -> bool:
    """Return True if a token reads a certificate, and has neither the issuer's grant nor an install right."""
    can_read = Scope.READ in token.scope and token.read_access.covers(certificate)
    return can_read and not restricted_keys.has_explicit_right(token, certificate)
