"""Answers which host holds a certificate's key, and which certificates have lost that host."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import attrs

from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.server.services.hosts.reports.record import HostReport
from acme_manager.server.services.hosts.reports.registry import HostReportRegistry
from acme_manager.server.services.state.state import ClusterState


@attrs.frozen(eq=False, repr=False)
class KeyHolders:
    """Resolves `Certificate.key_token`, on every node. Enter `subscribed` before use."""

    _state: ClusterState
    _reports: HostReportRegistry
    _holder_by_key: dict[str, tuple[str, str]] = attrs.field(factory=dict, init=False)  # owner and token ID
    _keys_by_holder: dict[tuple[str, str], set[str]] = attrs.field(factory=dict, init=False)

    @contextmanager
    def subscribed(self) -> Iterator[None]:
        """Index the certificates by their holders while the block runs."""
        with self._state.certificates.replay_and_watch_changes(self._index_certificate):
            yield

    def find_report(self, token_id: str) -> HostReport | None:
        """Return the host that reports with a token. Among clones, that is the host for which the token was made."""
        token = self._state.tokens.get(token_id)
        enrolled_name = token.enrolled_host if token else ""
        hosts = [
            host
            for host in self._reports.list_reports_sent_with_token(token_id)
            if not host.report.delivering_host and token_id not in host.former_senders
        ]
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

    def has_token(self, owner: str, token_id: str) -> bool:
        """Return False if a holder's token was revoked, or has stayed with the former owner after a transfer."""
        token = self._state.tokens.get(token_id)
        return token is not None and token.username == owner

    async def list_certificates_without_holder(self) -> list[Certificate]:
        """Return the certificates for which no token can send a CSR."""
        keys = list[str]()
        async for holder in CooperativeIterator(tuple(self._keys_by_holder)):
            if not self.has_token(*holder):
                keys += self._keys_by_holder.get(holder, ())
        return list(filter(None, map(self._state.certificates.get, sorted(keys))))

    def _index_certificate(self, key: str) -> None:
        former_holder = self._holder_by_key.pop(key, None)
        if former_holder is not None:
            self._keys_by_holder[former_holder].remove(key)
            if not self._keys_by_holder[former_holder]:
                del self._keys_by_holder[former_holder]
        certificate = self._state.certificates.get(key)
        if certificate is not None and certificate.key_token:
            holder = (certificate.owner, certificate.key_token)
            self._holder_by_key[key] = holder
            self._keys_by_holder.setdefault(holder, set()).add(key)
