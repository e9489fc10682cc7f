"""Answers which host holds a certificate's key, and which certificates have lost that host."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import datetime, timedelta

import attrs

from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.times import from_unix_milliseconds
from acme_manager.server.services.activity.removed_hosts import RemovedHostTokens
from acme_manager.server.services.hosts.reports.record import HostReport
from acme_manager.server.services.hosts.reports.registry import HostReportRegistry
from acme_manager.server.services.state.state import ClusterState

_TOKEN_ASSIGNMENT_TIME = timedelta(hours=1)  # the install command orders first, and then gets the host's token


@attrs.frozen(eq=False, repr=False)
class KeyHolders:
    """Resolves `Certificate.key_token`, on every node. Enter `subscribed` before use."""

    _state: ClusterState
    _reports: HostReportRegistry
    _removed_hosts: RemovedHostTokens
    _holder_by_key: dict[str, tuple[str, str]] = attrs.field(factory=dict, init=False)  # owner and token ID
    _keys_by_owner_by_token_id: dict[str, dict[str, set[str]]] = attrs.field(factory=dict, init=False)

    @contextmanager
    def subscribed(self) -> Iterator[None]:
        """Index the certificates by their holders while the block runs."""
        with self._state.certificates.replay_and_watch_changes(self._index_certificate):
            yield

    @contextmanager
    def watch_changes(self, listener: Callable[[str], None]) -> Iterator[None]:
        """Call `listener` with the key of each certificate that may have lost or regained its holder."""

        def on_token_changed(token_id: str) -> None:
            for held_keys in self._keys_by_owner_by_token_id.get(token_id, {}).values():
                for key in held_keys:
                    listener(key)

        with self._state.tokens.watch_changes(on_token_changed), self._removed_hosts.watch_changes(on_token_changed):
            yield

    def list_machines(self, token_id: str) -> list[HostReport]:
        """Return the listed hosts that currently have a token. A destination is no machine."""
        return [
            host
            for host in self._reports.list_reports_sent_with_token(token_id)
            if not host.report.delivering_host and token_id not in host.former_senders
        ]

    def find_report(self, token_id: str) -> HostReport | None:
        """Return the host that reports with a token. Among clones, that is the host for which the token was made."""
        token = self._state.tokens.get(token_id)
        enrolled_name = token.enrolled_host if token else ""
        hosts = self.list_machines(token_id)
        return next((host for host in hosts if host.report.host == enrolled_name), hosts[0] if hosts else None)

    def find_host_name(self, token_id: str) -> str:
        """Return the name of the host that has a token; empty if the server no longer knows that host."""
        if not token_id:
            return ""
        host = self.find_report(token_id)
        if host is not None:
            return host.report.host
        token = self._state.tokens.get(token_id)
        return token.enrolled_host if token else ""

    def is_active(self, owner: str, token_id: str) -> bool:
        """Return False if a holder was removed, or its token was revoked, or has stayed with a former owner."""
        token = self._state.tokens.get(token_id)
        return token is not None and token.username == owner and not self.is_removed(token_id)

    def is_removed(self, token_id: str) -> bool:
        """Return True if a token's host was removed, and has not reported since. A restore may list the host again."""
        removed_at = self._removed_hosts.get_removal_time(token_id)
        return removed_at is not None and all(host.at < removed_at for host in self.list_machines(token_id))

    def has_lost_holder(self, certificate: Certificate) -> bool:
        """Return True if nothing may be ordered for a certificate's host key. Any other key has no holder to lose."""
        is_known = bool(certificate.key_token) and self._state.loaded.is_set()
        return is_known and not self.is_active(certificate.owner, certificate.key_token)

    def find_warning_time(self, certificate: Certificate) -> datetime | None:
        """Return from when the lack of a holder is a problem; None if the certificate has its holder, or is paused."""
        if certificate.renewal_paused or not self.has_lost_holder(certificate):
            return None
        issued_at = from_unix_milliseconds(certificate.issued_at)
        return issued_at if certificate.renewal_count else issued_at + _TOKEN_ASSIGNMENT_TIME

    async def list_certificates_without_holder(self, now: datetime) -> list[Certificate]:
        """Return the certificates whose lack of a holder is a problem, sorted by key."""
        keys = list[str]()
        async for token_id in CooperativeIterator(tuple(self._keys_by_owner_by_token_id)):
            for owner, held_keys in self._keys_by_owner_by_token_id.get(token_id, {}).items():
                if not self.is_active(owner, token_id):
                    keys += held_keys
        certificates = []
        async for key in CooperativeIterator(sorted(keys)):
            certificate = self._state.certificates.get(key)
            warning_at = self.find_warning_time(certificate) if certificate else None
            if certificate is not None and warning_at is not None and warning_at <= now:
                certificates.append(certificate)
        return certificates

    def _index_certificate(self, key: str) -> None:
        former_holder = self._holder_by_key.pop(key, None)
        if former_holder is not None:
            owner, token_id = former_holder
            keys_by_owner = self._keys_by_owner_by_token_id[token_id]
            keys_by_owner[owner].remove(key)
            if not any(keys_by_owner.values()):
                del self._keys_by_owner_by_token_id[token_id]
        certificate = self._state.certificates.get(key)
        if certificate is not None and certificate.key_token:
            self._holder_by_key[key] = (certificate.owner, certificate.key_token)
            keys_by_owner = self._keys_by_owner_by_token_id.setdefault(certificate.key_token, {})
            keys_by_owner.setdefault(certificate.owner, set()).add(key)
