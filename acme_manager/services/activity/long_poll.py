"""Wakes the long polls of agents when the certificates that they can see change."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from contextlib import contextmanager

import trio

from acme_manager.domain.access import CertificateAccessFilter, normalize_primary_name
from acme_manager.domain.certificate import Certificate, compute_digest_term, format_certificates_digest
from acme_manager.domain.times import parse_go_time
from acme_manager.domain.token import NEVER_EXPIRES, Token
from acme_manager.ports.clock import Clock
from acme_manager.services.state.state import ClusterState
from acme_manager.util.concurrency import BurstLimiter, ChangeWaiters, CooperativeIterator

_MAX_IDLE_DIGESTS_PER_OWNER = 10_000  # beyond that, digests without a waiting agent are dropped
_WaitKey = CertificateAccessFilter | str
"""The subject of a wait: all accessible certificates, one certificate's key, or a token's ID."""


class _OwnerDigests:
    """The summed weights of an owner's certificates, for each access scope that agents have used."""

    def __init__(self, certificates: dict[str, Certificate]) -> None:
        self.certificates = certificates  # by key
        self.totals: dict[CertificateAccessFilter, int] = {}
        self._by_suffix_or_key: dict[str, set[CertificateAccessFilter]] = {}

    def add_access(self, access: CertificateAccessFilter, total: int) -> None:
        self.totals[access] = total
        for suffix_or_key in access.keys or access.domain_suffixes:
            self._by_suffix_or_key.setdefault(suffix_or_key, set()).add(access)

    def remove_access(self, access: CertificateAccessFilter) -> None:
        del self.totals[access]
        for suffix_or_key in access.keys or access.domain_suffixes:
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

    A change wakes only the agents that can see it, and costs one hash however many certificates or tokens exist.
    """

    def __init__(self, state: ClusterState, clock: Clock) -> None:
        self._state = state
        self._clock = clock
        self._digests: dict[str, _OwnerDigests] = {}  # by owner; built on first use, to keep the start fast
        self._listings: dict[CertificateAccessFilter, tuple[Certificate, ...]] = {}
        self._waits = ChangeWaiters[_WaitKey]()
        self.close_when = self._waits.close_on_shutdown
        self._preparing = trio.Lock()
        self._wakeups = BurstLimiter()  # one renewal can end thousands of polls

    @contextmanager
    def subscribed(self) -> Iterator[None]:
        """Track changes while the block runs."""
        with (
            self._state.certificates.watch_changes(self._on_certificate_changed),
            self._state.tokens.watch_changes(self._waits.notify_change),
        ):
            yield

    async def prepare_digest(self, access: CertificateAccessFilter) -> None:
        """Precompute the digest and the listing in small steps. Otherwise they are computed without yielding."""
        if access in self._listings:
            return
        await self._state.access_index.prepare_lookup(access)
        totals = self._get_owner_digests(access.owner or "").totals
        if access in totals:
            return
        async with self._preparing:
            if access in totals:  # another task has prepared it
                return
            changed = set[str]()
            with self._state.certificates.watch_changes(changed.add):
                weights = {
                    certificate.key: compute_digest_term(certificate)
                    async for certificate in CooperativeIterator(self._state.access_index.find_accessible(access))
                }
            for key in changed:
                weights[key] = sum(map(compute_digest_term, self.list_visible_certificates(access, (key,))))
            self._start_tracking(access, sum(weights.values()))

    def get_digest(self, access: CertificateAccessFilter, only_keys: Collection[str] = ()) -> str:
        """Return the digest of the accessible certificates, optionally limited to `only_keys`.

        Nodes with the same certificates compute the same digest.
        """
        if only_keys:
            return format_certificates_digest(
                sum(map(compute_digest_term, self.list_visible_certificates(access, only_keys)))
            )
        return format_certificates_digest(self._ensure_tracked(access).totals[access])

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
        subjects = (caller.id, *(only_keys or (access,)))
        with trio.move_on_after(min(timeout, self._seconds_until_token_expiry(caller))):
            while (
                self.get_digest(access, only_keys) == last_digest
                and tokens.get(caller.id) is token
                and not self._waits.closed
            ):
                await self._waits.wait_for_change(*subjects)
        await self._wakeups.wait_for_turn()
        return self.get_digest(access, only_keys)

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
            self._start_tracking(access, sum(map(compute_digest_term, self._listings[access])))
        return digests

    def _start_tracking(self, access: CertificateAccessFilter, total: int) -> None:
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

    def _on_certificate_changed(self, key: str) -> None:
        self._waits.notify_change(key)
        digests = self._digests.get(key.partition("/")[0])
        if digests is None:
            return
        before = digests.certificates.pop(key, None)
        after = self._state.certificates.get(key)
        changed = dict[CertificateAccessFilter, int]()
        if after is not None:
            digests.certificates[key] = after
        for certificate, sign in ((before, -1), (after, 1)):
            if certificate is not None:
                change = sign * compute_digest_term(certificate)
                for access in digests.accesses_covering(certificate):
                    changed[access] = changed.get(access, 0) + change
        for access, change in changed.items():
            if change:
                digests.totals[access] += change
                self._listings.pop(access, None)
                self._waits.notify_change(access)
