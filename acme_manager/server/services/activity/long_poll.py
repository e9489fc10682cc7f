"""Wakes the long polls and event streams of agents when the certificates that they can see change.

The digest changes when an agent has something to install. The list version also covers everything else that an agent
reads from the list of certificates: all fields of the records, and `new_key_wanted`.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager

import msgspec
import trio

from acme_manager.common.ports.clock import Clock
from acme_manager.common.util.concurrency import BurstLimiter, ChangeWaiters, CooperativeIterator
from acme_manager.domain.access.filter import CertificateAccessFilter, normalize_primary_name
from acme_manager.domain.access.token import NEVER_EXPIRES, Token
from acme_manager.domain.certificates.certificate import Certificate, compute_digest_term, format_certificates_digest
from acme_manager.domain.orders.causes import REFUSED_KEY
from acme_manager.domain.times import parse_go_time
from acme_manager.server.services.state.state import ClusterState

_MAX_IDLE_DIGESTS_PER_OWNER = 10_000  # beyond that, digests without a waiting agent are dropped
_WaitKey = CertificateAccessFilter | str
"""The subject of a wait: all accessible certificates, one certificate's key, or a token's ID."""


class _Sums(msgspec.Struct, frozen=True, gc=False):
    """The sums of certificates' hashes, for the digest and for the list version."""

    digest: int = 0
    version: int = 0

    def __add__(self, other: _Sums) -> _Sums:
        return _Sums(self.digest + other.digest, self.version + other.version)

    def __neg__(self) -> _Sums:
        return _Sums(-self.digest, -self.version)


def _list_suffixes_and_keys(access: CertificateAccessFilter) -> set[str]:
    return access.lookup_keys.union(() if access.keys else access.domain_suffixes)


class _OwnerDigests:
    """The summed weights of an owner's certificates, for each access scope that agents have used."""

    def __init__(self, certificates: dict[str, Certificate]) -> None:
        self.certificates = certificates  # by key
        self.totals: dict[CertificateAccessFilter, _Sums] = {}
        self._by_suffix_or_key: dict[str, set[CertificateAccessFilter]] = {}

    def add_access(self, access: CertificateAccessFilter, total: _Sums) -> None:
        self.totals[access] = total
        for suffix_or_key in _list_suffixes_and_keys(access):
            self._by_suffix_or_key.setdefault(suffix_or_key, set()).add(access)

    def remove_access(self, access: CertificateAccessFilter) -> None:
        del self.totals[access]
        for suffix_or_key in _list_suffixes_and_keys(access):
            self._by_suffix_or_key[suffix_or_key].discard(access)
            if not self._by_suffix_or_key[suffix_or_key]:
                del self._by_suffix_or_key[suffix_or_key]

    def accesses_covering(self, certificate: Certificate) -> Iterator[CertificateAccessFilter]:
        """Yield each access scope that covers a certificate, without examining scopes for other names."""
        if len(self.totals) == 1 and not next(iter(self.totals)).is_restricted:  # of all that the owner has
            return iter(self.totals)
        name = normalize_primary_name(certificate)
        lookup_keys = (certificate.key, *(name[start:] for start in range(len(name) + 1)))
        candidate_sets = (self._by_suffix_or_key.get(lookup_key, ()) for lookup_key in lookup_keys)
        return (
            candidate
            for candidate in {access for accesses in candidate_sets for access in accesses}
            if candidate.covers(certificate)
        )


class CertificateLongPoll:
    """Wakes agents that wait for changes of an owner's certificates. Enter `subscribed` before use.

    A change wakes only the agents that can see it, and costs a few hashes however many certificates or tokens exist.
    """

    def __init__(self, state: ClusterState, clock: Clock) -> None:
        self._state = state
        self._clock = clock
        self._digests: dict[str, _OwnerDigests] = {}  # by owner; built on first use, to keep the start fast
        self._listings: dict[CertificateAccessFilter, tuple[Certificate, ...]] = {}
        self._refused_fingerprints: dict[str, str] = {}  # by key, of certificates whose private key the CA has refused
        self._waits = ChangeWaiters[_WaitKey]()
        self.close_when = self._waits.close_on_shutdown
        self.wake_all = self._waits.notify_all
        self.wake_token = self._waits.notify_change
        self._preparing = trio.Lock()
        self._wakeups = BurstLimiter()  # one renewal can end thousands of polls

    @contextmanager
    def subscribed(self) -> Iterator[None]:
        """Track changes while the block runs."""
        with (
            self._state.certificates.watch_changes(self._on_certificate_changed),
            self._state.renewals.replay_and_watch_changes(self._on_renewal_state_changed),
            self._state.tokens.watch_changes(self._waits.notify_change),
        ):
            yield

    @property
    def is_closed(self) -> bool:
        """Whether the server is stopping."""
        return self._waits.closed

    @property
    def has_list_versions(self) -> bool:
        """False while a directive replaces keys, which sets `new_key_wanted` without changing any record."""
        return not any(directive.requires_new_keys for directive in self._state.directives.open)

    async def prepare_digest(self, access: CertificateAccessFilter) -> None:
        """Precompute the digest and the listing in small steps. Otherwise they are computed without yielding."""
        if access not in self._listings:
            await self._state.access_index.prepare_lookup(access)
            await self.prepare_list_version(access)

    async def prepare_list_version(self, access: CertificateAccessFilter) -> None:
        """Precompute the list version and the digest in small steps."""
        totals = self._get_owner_digests(access.owner or "").totals
        if access in totals:
            return
        await self._state.access_index.prepare_lookup(access)
        async with self._preparing:
            if access in totals:  # another task has prepared it
                return
            changed = set[str]()
            terms = dict[str, _Sums]()
            total = _Sums()
            with self._state.certificates.watch_changes(changed.add), self._state.renewals.watch_changes(changed.add):
                async for certificate in CooperativeIterator(self._state.access_index.find_accessible(access)):
                    terms[certificate.key] = self._compute_terms(certificate)
                    total += terms[certificate.key]
            for key in changed:
                total += -terms.get(key, _Sums())
                total = sum(map(self._compute_terms, self.list_visible_certificates(access, (key,))), total)
            self._start_tracking(access, total)

    def get_digest(self, access: CertificateAccessFilter, only_keys: Collection[str] = ()) -> str:
        """Return the digest of the accessible certificates, optionally limited to `only_keys`.

        Nodes with the same certificates compute the same digest.
        """
        if only_keys:
            return format_certificates_digest(
                sum(map(compute_digest_term, self.list_visible_certificates(access, only_keys)))
            )
        return format_certificates_digest(self._ensure_tracked(access).totals[access].digest)

    def get_list_version(self, access: CertificateAccessFilter) -> str:
        """Return the version of the accessible certificates, which is the same on all nodes; empty if there is none."""
        if not self.has_list_versions:
            return ""
        return format_certificates_digest(self._ensure_tracked(access).totals[access].version)

    def list_visible_certificates(
        self, access: CertificateAccessFilter, only_keys: Collection[str] = ()
    ) -> tuple[Certificate, ...]:
        """Return the accessible certificates, cached until the next change, optionally limited to `only_keys`."""
        if only_keys:
            candidates = map(self._state.certificates.get, only_keys)
            return tuple(
                certificate for certificate in candidates if certificate is not None and access.covers(certificate)
            )
        self._ensure_tracked(access)
        if access not in self._listings:
            self._listings[access] = tuple(self._state.access_index.find_accessible(access))
        return self._listings[access]

    async def wait_for_digest_change(
        self, caller: Token, last_digest: str, timeout: float, only_keys: Collection[str] = ()
    ) -> str:
        """Return the caller's digest once it differs from `last_digest`, or after `timeout` seconds.

        Returns earlier if the token changes, is revoked or expires, or if the server stops, but not for a change that
        the caller can't see.
        """
        tokens = self._state.tokens
        access = caller.read_access
        if not only_keys:
            await self.prepare_digest(access)
        token = tokens.get(caller.id)
        await self.wait_until(
            lambda: self.get_digest(access, only_keys) != last_digest or tokens.get(caller.id) is not token,
            (caller.id, *(only_keys or (access,))),
            trio.current_time() + min(timeout, self._seconds_until_token_expiry(caller)),
        )
        return self.get_digest(access, only_keys)

    async def wait_until(self, condition: Callable[[], bool], subjects: Collection[_WaitKey], deadline: float) -> None:
        """Wait for a condition, which is checked whenever a subject changes, until the deadline or the shutdown."""
        with trio.move_on_at(deadline):
            while not self._waits.closed and not condition():
                await self._waits.wait_for_change(*subjects)
        await self._wakeups.wait_for_turn()

    def _seconds_until_token_expiry(self, caller: Token) -> float:
        """Return the seconds until the token expires."""
        if caller.expires == NEVER_EXPIRES:
            return float("inf")
        return max(0.0, (parse_go_time(caller.expires) - self._clock.now()).total_seconds())

    def _get_owner_digests(self, owner: str) -> _OwnerDigests:
        if owner not in self._digests:
            self._digests[owner] = _OwnerDigests(self._state.certificates.records_of_owner_by_key(owner))
        return self._digests[owner]

    def _ensure_tracked(self, access: CertificateAccessFilter) -> _OwnerDigests:
        """Start tracking the digest of an access scope if necessary, and return its owner's digests."""
        digests = self._get_owner_digests(access.owner or "")
        if access not in digests.totals:
            self._listings[access] = tuple(self._state.access_index.find_accessible(access))
            self._start_tracking(access, sum(map(self._compute_terms, self._listings[access]), _Sums()))
        return digests

    def _start_tracking(self, access: CertificateAccessFilter, total: _Sums) -> None:
        digests = self._get_owner_digests(access.owner or "")
        if len(digests.totals) >= _MAX_IDLE_DIGESTS_PER_OWNER:
            for idle_access in [
                idle_access
                for idle_access in digests.totals
                if idle_access.is_restricted and idle_access not in self._waits
            ]:
                digests.remove_access(idle_access)
                self._listings.pop(idle_access, None)
        digests.add_access(access, total)

    def _compute_terms(self, certificate: Certificate) -> _Sums:
        return _hash_certificate(certificate, self._refused_fingerprints.get(certificate.key))

    def _on_renewal_state_changed(self, key: str) -> None:
        state = self._state.renewals.get(key)
        refused_before = self._refused_fingerprints.pop(key, None)
        if state is not None and state.cause == REFUSED_KEY:
            self._refused_fingerprints[key] = state.leaf
        if self._refused_fingerprints.get(key) != refused_before:
            self._update_sums(key, refused_before)

    def _on_certificate_changed(self, key: str) -> None:
        self._update_sums(key, self._refused_fingerprints.get(key))

    def _update_sums(self, key: str, refused_before: str | None) -> None:
        self._waits.notify_change(key)
        digests = self._digests.get(key.partition("/")[0])
        if digests is None:
            return
        before = digests.certificates.pop(key, None)
        after = self._state.certificates.get(key)
        changed = dict[CertificateAccessFilter, _Sums]()
        if before is not None:
            changed = dict.fromkeys(digests.accesses_covering(before), -_hash_certificate(before, refused_before))
        if after is not None:
            digests.certificates[key] = after
            terms = self._compute_terms(after)
            for access in digests.accesses_covering(after):
                changed[access] = changed.get(access, _Sums()) + terms
        for access, change in changed.items():
            digests.totals[access] += change
            if change.digest:
                self._listings.pop(access, None)
                self._waits.notify_change(access)


def _hash_certificate(certificate: Certificate, refused_fingerprint: str | None) -> _Sums:
    """Return a certificate's terms in the sums."""
    content = msgspec.json.encode((certificate, certificate.fingerprint == refused_fingerprint))
    return _Sums(compute_digest_term(certificate), int.from_bytes(hashlib.sha256(content).digest()))
