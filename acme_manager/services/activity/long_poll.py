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

_MOST_DIGESTS = 10_000  # kinds of access to one owner for which the digest is kept up to date, as long as nobody waits
_Subject = Access | str
"""What somebody waits for: the certificates that it has access to, one of them by its key, or a token's ID."""


class _Digests:
    """The weights of an owner's certificates for each kind of access that somebody has asked with."""

    def __init__(self, counted: dict[str, Certificate]) -> None:
        self.counted = counted  # by key
        self.totals: dict[Access, int] = {}
        self._by_place: dict[str, set[Access]] = {}  # by endings of names, or by keys

    def add(self, access: Access, total: int) -> None:
        self.totals[access] = total
        for place in access.keys or access.endings:
            self._by_place.setdefault(place, set()).add(access)

    def remove(self, access: Access) -> None:
        del self.totals[access]
        for place in access.keys or access.endings:
            self._by_place[place].discard(access)
            if not self._by_place[place]:
                del self._by_place[place]

    def with_certificate(self, certificate: Certificate) -> Iterator[Access]:
        """Yield each access that covers a certificate. Those for other names are not looked at."""
        if len(self.totals) == 1 and not next(iter(self.totals)).limited:  # of all that the owner has
            return iter(self.totals)
        name = compared_name(certificate)
        places = (certificate.key, *(name[start:] for start in range(len(name) + 1)))
        near = (self._by_place.get(place, ()) for place in places)
        return (one for one in {access for some in near for access in some} if one.covers(certificate))


class Changes:
    """Notifies agents that wait for changes of an owner's certificates. Enter `following` before use.

    A change wakes only those who see it, and costs one hash however many certificates or tokens there are.
    """

    def __init__(self, state: State, clock: Clock) -> None:
        self._state, self._clock = state, clock
        self._digests: dict[str, _Digests] = {}  # by owner, once an agent asks: nobody needs those of all at a start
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
        """Do what `digest` and `listing` need for all of these in small steps: otherwise they do so at once."""
        if access in self._listings:
            return
        await self._state.named.prepare(access)
        totals = self._digests_of(access.owner or "").totals
        if access in totals:
            return
        async with self._preparing:
            if access in totals:  # somebody else needed the same
                return
            changed = set[str]()
            with self._state.certificates.watched_by(changed.add):
                weights = {one.key: weight(one) async for one in Gently(self._state.named.find(access))}
            for key in changed:
                weights[key] = sum(map(weight, self.listing(access, (key,))))
            self._track(access, sum(weights.values()))

    def digest(self, access: Access, among: Collection[str] = ()) -> str:
        """Return the digest of an owner's visible certificates; nodes with the same ones agree.

        `among` are the keys of some of them.
        """
        if among:
            return digest_text(sum(map(weight, self.listing(access, among))))
        return digest_text(self._tracked(access).totals[access])

    def listing(self, access: Access, among: Collection[str] = ()) -> tuple[Certificate, ...]:
        """Return an owner's visible certificates, looked up once per change, or those `among` them."""
        if among:
            found = map(self._state.certificates.get, among)
            return tuple(one for one in found if one is not None and access.covers(one))
        self._tracked(access)
        if access not in self._listings:
            self._listings[access] = tuple(self._state.named.find(access))
        return self._listings[access]

    async def wait(self, caller: Token, known: str, seconds: float, among: Collection[str] = ()) -> str:
        """Return the digest of what the caller sees once it differs from `known`, after `seconds` at the latest.

        Returns earlier if the token changes, is revoked or expires, or if the server stops, but not for a change that
        the caller does not see.
        """
        tokens, access = self._state.tokens, caller.read_access
        if not among:
            await self.prepare(access)
        token, subjects = tokens.get(caller.id), (caller.id, *(among or (access,)))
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
        """Return the digests of its owner's certificates. From now on, they include that for this access."""
        digests = self._digests_of(access.owner or "")
        if access not in digests.totals:
            self._listings[access] = tuple(self._state.named.find(access))
            self._track(access, sum(map(weight, self._listings[access])))
        return digests

    def _track(self, access: Access, total: int) -> None:
        digests = self._digests_of(access.owner or "")
        if len(digests.totals) >= _MOST_DIGESTS:
            for one in [one for one in digests.totals if one.limited and one not in self._waits]:
                digests.remove(one)
                self._listings.pop(one, None)
        digests.add(access, total)

    def _certificate_changed(self, key: str) -> None:
        self._waits.wake(key)
        digests = self._digests.get(key.partition("/")[0])
        if digests is None:
            return
        before, after, changed = digests.counted.pop(key, None), self._state.certificates.get(key), dict[Access, int]()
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
