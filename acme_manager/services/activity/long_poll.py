"""Wakes the long polls of agents when the certificates that they can see change."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from contextlib import contextmanager

import trio

from acme_manager.domain.access import Access, compared_name
from acme_manager.domain.certificate import Certificate, digest_text, weight
from acme_manager.domain.times import parse_time
from acme_manager.domain.token import NEVER, Token
from acme_manager.ports.clock import Clock
from acme_manager.services.state.state import State
from acme_manager.util.concurrency import Gently, Waits

_MOST_DIGESTS = 10_000  # beyond that, digests without a waiting agent are dropped
_Subject = Access | str
"""The subject of a wait: all accessible certificates, one certificate's key, or a token's ID."""


class _Digests:
    """The summed weights of an owner's certificates, for each access scope that agents have used."""

    def __init__(self, counted: dict[str, Certificate]) -> None:
        self.counted = counted  # by key
        self.totals: dict[Access, int] = {}
        self._by_place: dict[str, set[Access]] = {}

    def add(self, access: Access, total: int) -> None:
        self.totals[access] = total
        for suffix_or_key in access.keys or access.endings:
            self._by_place.setdefault(suffix_or_key, set()).add(access)

    def remove(self, access: Access) -> None:
        del self.totals[access]
        for suffix_or_key in access.keys or access.endings:
            self._by_place[suffix_or_key].discard(access)
            if not self._by_place[suffix_or_key]:
                del self._by_place[suffix_or_key]

    def with_certificate(self, certificate: Certificate) -> Iterator[Access]:
        """Yield each access scope that covers a certificate, without examining scopes for other names."""
        if len(self.totals) == 1 and not next(iter(self.totals)).limited:  # of all that the owner has
            return iter(self.totals)
        name = compared_name(certificate)
        lookup_keys = (certificate.key, *(name[start:] for start in range(len(name) + 1)))
        candidate_sets = (self._by_place.get(lookup_key, ()) for lookup_key in lookup_keys)
        return (
            candidate
            for candidate in {access for accesses in candidate_sets for access in accesses}
            if candidate.covers(certificate)
        )


class Changes:
    """Wakes agents that wait for changes of an owner's certificates. Enter `subscribed` before use.

    A change wakes only the agents that can see it, and costs one hash however many certificates or tokens exist.
    """

    def __init__(self, state: State, clock: Clock) -> None:
        self._state = state
        self._clock = clock
        self._digests: dict[str, _Digests] = {}  # by owner; built on first use, to keep the start fast
        self._listings: dict[Access, tuple[Certificate, ...]] = {}
        self._waits = Waits[_Subject]()
        self.close_when = self._waits.close_when
        self._preparing = trio.Lock()

    @contextmanager
    def following(self) -> Iterator[None]:
        """Track changes while the block runs."""
        with (
            self._state.certificates.watched_by(self._certificate_changed),
            self._state.tokens.watched_by(self._waits.wake),
        ):
            yield

    async def prepare(self, access: Access) -> None:
        """Precompute the digest and the listing in small steps. Otherwise they are computed without yielding."""
        if access in self._listings:
            return
        await self._state.named.prepare(access)
        totals = self._digests_of(access.owner or "").totals
        if access in totals:
            return
        async with self._preparing:
            if access in totals:  # another task has prepared it
                return
            changed = set[str]()
            with self._state.certificates.watched_by(changed.add):
                weights = {
                    certificate.key: weight(certificate) async for certificate in Gently(self._state.named.find(access))
                }
            for key in changed:
                weights[key] = sum(map(weight, self.listing(access, (key,))))
            self._track(access, sum(weights.values()))

    def digest(self, access: Access, among: Collection[str] = ()) -> str:
        """Return the digest of the accessible certificates, optionally limited to `only_keys`.

        Nodes with the same certificates compute the same digest.
        """
        if among:
            return digest_text(sum(map(weight, self.listing(access, among))))
        return digest_text(self._tracked(access).totals[access])

    def listing(self, access: Access, among: Collection[str] = ()) -> tuple[Certificate, ...]:
        """Return the accessible certificates, cached until the next change, optionally limited to `only_keys`."""
        if among:
            candidates = map(self._state.certificates.get, among)
            return tuple(
                certificate for certificate in candidates if certificate is not None and access.covers(certificate)
            )
        self._tracked(access)
        if access not in self._listings:
            self._listings[access] = tuple(self._state.named.find(access))
        return self._listings[access]

    async def wait(self, caller: Token, known: str, seconds: float, among: Collection[str] = ()) -> str:
        """Return the caller's digest once it differs from `last_digest`, or after `timeout` seconds.

        Returns earlier if the token changes, is revoked or expires, or if the server stops, but not for a change that
        the caller can't see.
        """
        tokens = self._state.tokens
        access = caller.read_access
        if not among:
            await self.prepare(access)
        token = tokens.get(caller.id)
        subjects = (caller.id, *(among or (access,)))
        with trio.move_on_after(min(seconds, self._left(caller))):
            while self.digest(access, among) == known and tokens.get(caller.id) is token and not self._waits.closed:
                await self._waits.for_change(*subjects)
        return self.digest(access, among)

    def _left(self, caller: Token) -> float:
        """Return the seconds until the token expires."""
        if caller.expires == NEVER:
            return float("inf")
        return max(0.0, (parse_time(caller.expires) - self._clock.now()).total_seconds())

    def _digests_of(self, owner: str) -> _Digests:
        if owner not in self._digests:
            self._digests[owner] = _Digests(self._state.certificates.by_key(owner))
        return self._digests[owner]

    def _tracked(self, access: Access) -> _Digests:
        """Start tracking the digest of an access scope if necessary, and return its owner's digests."""
        digests = self._digests_of(access.owner or "")
        if access not in digests.totals:
            self._listings[access] = tuple(self._state.named.find(access))
            self._track(access, sum(map(weight, self._listings[access])))
        return digests

    def _track(self, access: Access, total: int) -> None:
        digests = self._digests_of(access.owner or "")
        if len(digests.totals) >= _MOST_DIGESTS:
            for idle_access in [
                idle_access for idle_access in digests.totals if idle_access.limited and idle_access not in self._waits
            ]:
                digests.remove(idle_access)
                self._listings.pop(idle_access, None)
        digests.add(access, total)

    def _certificate_changed(self, key: str) -> None:
        self._waits.wake(key)
        digests = self._digests.get(key.partition("/")[0])
        if digests is None:
            return
        before = digests.counted.pop(key, None)
        after = self._state.certificates.get(key)
        changed = dict[Access, int]()
        if after is not None:
            digests.counted[key] = after
        for certificate, sign in ((before, -1), (after, 1)):
            if certificate is not None:
                change = sign * weight(certificate)
                for access in digests.with_certificate(certificate):
                    changed[access] = changed.get(access, 0) + change
        for access, change in changed.items():
            if change:
                digests.totals[access] += change
                self._listings.pop(access, None)
                self._waits.wake(access)
