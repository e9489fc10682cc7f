"""Stores the CSRs that hosts have supplied for their next renewals, and the requests for which orders wait.

A restore erases both kinds of entry, so that no CSR from before a key compromise returns. The server then asks again.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from datetime import datetime
from zlib import crc32

import msgspec

from acme_manager.common.storage import keys
from acme_manager.domain.access.token import has_token_expired
from acme_manager.domain.access.token_versions import compute_secret_version
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.hosts.key_exchange import CsrRequest
from acme_manager.domain.relations import STANDALONE
from acme_manager.server.services.collections.declaration import Declaration, Retention, ShareValues
from acme_manager.server.services.collections.layouts import Grouped, RecordPerKey
from acme_manager.server.services.runtime.dependencies import NodeDeps

_STORAGE_SHARDS = 4096  # a new leader reads every record


class SubsetCsr(msgspec.Struct, frozen=True, kw_only=True):
    """A CSR for a version that has only some of the certificate's names."""

    names: tuple[str, ...]
    csr: str


class NextCsr(msgspec.Struct, frozen=True, kw_only=True):
    """The CSR for the successor of the version with `serial`, from the machine with `machine_id`.

    `secret_version` identifies the token's secret at that time. `key_hashes` has the keys of the latest CSRs that were
    supplied for this version, including the key of `csr`. `csr` has all names, and `subsets` have the same key.
    """

    serial: str
    csr: str
    machine_id: str
    secret_version: str
    key_hashes: tuple[str, ...]
    expires_at: datetime
    subsets: tuple[SubsetCsr, ...] = ()

    def find_subset_csr(self, names: Sequence[str]) -> str:
        """Return the CSR for exactly these names, in this order; empty if the host has supplied none."""
        return next((subset.csr for subset in self.subsets if subset.names == tuple(names)), "")


class AwaitedCsr(msgspec.Struct, frozen=True, kw_only=True):
    """The request for which an order has waited since `asked_at`. Only the token with `token_id` may answer.

    `replaces_key` is true if the current key already had to be replaced at that time. `wanted_names` are the
    certificate's names after the order, of which the request lacks the names that the order leaves out.
    """

    certificate_key: str
    token_id: str
    request: CsrRequest
    asked_at: datetime
    expires_at: datetime
    replaces_key: bool = False
    wanted_names: tuple[str, ...] = ()


NEXT_CSRS = Declaration[NextCsr](
    kind=keys.NEXT_CSR,
    title="CSRs of hosts for the next renewals",
    entry_type=NextCsr,
    layout=Grouped(lambda uid: f"{crc32(uid.encode()) % _STORAGE_SHARDS:03x}"),
    sharing=ShareValues("next-csr/"),
    retention=Retention("Until the certificate's version expires", lambda entry, now: entry.expires_at <= now),
    references=STANDALONE,
)
AWAITED_CSRS = Declaration[AwaitedCsr](
    kind=keys.AWAITED_CSR,
    title="Requests for the CSRs that orders wait for",
    entry_type=AwaitedCsr,
    layout=RecordPerKey(),
    sharing=ShareValues("awaited-csr/"),
    retention=Retention("Until the host answers, or the order ends", lambda entry, now: entry.expires_at <= now),
    references=STANDALONE,
)


class HostCsrStore:
    """Both collections are keyed by the certificate's UID. Enter `subscribed` before use."""

    def __init__(self, deps: NodeDeps, wake_token: Callable[[str], None]) -> None:
        self.next = deps.collections.open(NEXT_CSRS)
        self.awaited = deps.collections.open(AWAITED_CSRS)
        self._deps = deps
        self._wake_token = wake_token
        self._token_id_by_uid: dict[str, str] = {}
        self._asked_at_by_token: dict[str, dict[str, datetime]] = {}  # by token ID, then by UID

    @contextmanager
    def subscribed(self) -> Iterator[None]:
        """Index the awaited requests, and wake the event streams of their hosts, while the block runs."""
        with self.awaited.table.replay_and_watch_changes(self._index_awaited):
            yield

    def find_next(self, certificate: Certificate) -> NextCsr | None:
        """Return the CSR for the next renewal. Whoever has lost the token or its secret gets no key certified."""
        entry = self.find_supplied(certificate)
        return entry if entry is not None and entry.secret_version == self.get_secret_version(certificate) else None

    def get_secret_version(self, certificate: Certificate) -> str:
        """Return the version of the secret of the key holder's token; empty if that token is no longer valid."""
        token = self._deps.state.tokens.get(certificate.key_token)
        if token is None or token.username != certificate.owner or has_token_expired(token, self._deps.clock.now()):
            return ""
        return compute_secret_version(token)

    def find_supplied(self, certificate: Certificate) -> NextCsr | None:
        """Return the CSR that was supplied for the successor of the current version, even if it can't be used."""
        entry = self.next.table.get(certificate.ref.uid)
        return entry if entry is not None and entry.serial == certificate.serial else None

    def find_awaited(self, certificate: Certificate) -> AwaitedCsr | None:
        """Return the request for which an order of a certificate waits."""
        return self.awaited.table.get(certificate.ref.uid) if self._token_id_by_uid else None

    def list_certificates_waiting_since(self, time: datetime) -> set[str]:
        """Return the keys of the certificates whose orders have waited for a CSR since a time, or for longer."""
        return {entry.certificate_key for entry in self.awaited.table.records() if entry.asked_at <= time}

    def find_latest_request_time(self, token_id: str) -> datetime | None:
        """Return the time of the latest request that waits for a token's answer."""
        return max(self._asked_at_by_token.get(token_id, {}).values(), default=None)

    def _index_awaited(self, uid: str) -> None:
        former_token_id = self._token_id_by_uid.pop(uid, None)
        if former_token_id is not None:
            del self._asked_at_by_token[former_token_id][uid]
            if not self._asked_at_by_token[former_token_id]:
                del self._asked_at_by_token[former_token_id]
        entry = self.awaited.table.get(uid)
        if entry is not None:
            self._token_id_by_uid[uid] = entry.token_id
            self._asked_at_by_token.setdefault(entry.token_id, {})[uid] = entry.asked_at
            self._wake_token(entry.token_id)
