"""The comparison of the shared map with storage, the source of truth, which also resumes unfinished orders.

While there is no leader to compare them, a node that starts reads its state from storage.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import islice
from typing import TypeVar

import attrs
import msgspec
import structlog
import trio

from acme_manager.domain.certificate import (
    Certificate,
    StoredCertificate,
    certificate_from_json,
    certificate_from_text,
    stored_from_json,
    stored_to_json,
    without_pasted_keys,
)
from acme_manager.domain.sizes import SECRET
from acme_manager.domain.token import Token, token_from_json, token_to_secret
from acme_manager.errors import (
    AcmeManagerError,
    InvalidRequest,
    RingNotReady,
    StaleVersion,
    StorageDenied,
)
from acme_manager.ports import Versioned
from acme_manager.services.access.teams import Teams
from acme_manager.services.access.token_writer import latest_first
from acme_manager.services.access.tokens import Tokens
from acme_manager.services.bulk_operations.actions import Operations
from acme_manager.services.certificates.wiring import CertificateServices
from acme_manager.services.leader.differences import Resync, ResyncMetrics, StorageRollbacks
from acme_manager.services.orders.issuing import Issuing
from acme_manager.services.runtime.background_tasks import saved_at_the_end
from acme_manager.services.runtime.dependencies import Base
from acme_manager.services.state.index_snapshot import ChangeNotes, Picture, StorageContent
from acme_manager.storage import keys
from acme_manager.storage.records import Records
from acme_manager.util.backoff import Pauses, Told
from acme_manager.util.concurrency import Checkpoints, Gently, together

_log = structlog.get_logger(__name__)

T = TypeVar("T")

_AT_ONCE, _BATCH = 8, 50
_REST = 2.0  # times as long as it has taken to read a secret, a gentle comparison then waits
_PAUSES = Pauses(0.5, 10.0)


class _Awaited(Exception):
    """Somebody waits for a comparison while one goes gently."""


@attrs.define(kw_only=True, eq=False, repr=False)
class Reconciler:
    """The leader's comparison of the shared map with storage. It skips certificates that a job is working on."""

    base: Base
    lifecycle: CertificateServices
    issuing: Issuing
    operations: Operations
    tokens: Tokens
    teams: Teams
    picture: Picture
    metrics: ResyncMetrics
    rollbacks: StorageRollbacks
    _one_at_a_time: trio.Lock = attrs.field(factory=trio.Lock, init=False)
    _begun: int = attrs.field(default=0, init=False)  # how many comparisons have begun
    _latest: Resync = attrs.field(factory=Resync, init=False)  # what has begun last
    # What has ended last, and its number:
    _complete: tuple[int, Resync] = attrs.field(factory=lambda: (0, Resync()), init=False)

    async def take_over(self) -> bool:
        """Take over as the new leader. While storage is unavailable, keep trying and log it.

        Return whether every secret has been read; otherwise most are from a picture, and have yet to be compared.
        """
        for load in (self.picture.begin, self.operations.load, self.teams.load, *self.base.duties.loaders):
            await _retry_forever(load)
        open_orders = await _retry_forever(self.issuing.open_orders.read)
        await _retry_forever(self.lifecycle.removal.resume_deletions)
        for record in open_orders:
            if self.base.jobs.busy(record.certificate.id.key):
                continue  # somebody has just dismissed it, or it is being deleted
            _log.info(
                "order resumed: this node continues an unfinished certificate order at the CA. No action is needed",
                key=record.certificate.id.key,
                url=record.order.url,
            )
            self.lifecycle.certificates.resume(record)
        await self.issuing.attempts.interrupt(self.base.jobs.busy)
        self.base.jobs.admit(self._compare_first)
        compared = await _retry_forever(self._load)
        self.base.jobs.admit()
        _log.info(
            "state read from storage",
            certificates=len(self.base.state.certificates),
            tokens=len(self.base.state.tokens),
            orders=len(open_orders),
            every_secret=compared,
        )
        return compared

    async def _compare_first(self, key: str) -> None:
        """Compare a certificate that somebody asks for: the last leader may have stored it without telling anybody."""
        with suppress(InvalidRequest):  # of a key that can't be: whoever checks the request says why
            keys.check_key(key)
            await self._compare_certificate(Resync(), self.picture.path_of(key))

    async def _load(self) -> bool:
        if self.picture.notes.on and not await self.base.ring.storage.is_behind():
            async with self._one_at_a_time:
                await self._compare_tokens(done := Resync())
                if (found := await self.picture.resume()) is not None:
                    await self._compare(done, found)
                    return False
        await self.picture.discard()
        await self.run_once()
        return True

    async def run_once(self, *, gently: bool = False) -> Resync:
        """Compare everything as it is from now on. `gently` takes several times as long.

        While another comparison is under way, all who wait share the next one. A gentle one begins again for them at
        full speed. Raises StorageUnavailable, StorageDenied, OutcomeUnknown.
        """
        before = self._begun
        async with self._one_at_a_time:
            if self._complete[0] <= before:
                done = Resync()
                try:
                    await self._compare_all(done, gently=gently)
                except _Awaited:
                    await self._compare_all(done, gently=False)
                self.metrics.note(done)
                self._complete = self._begun, done
            return self._complete[1]

    def so_far(self) -> Mapping[str, int]:
        """Return how far the comparison under way is, for people."""
        return {
            "certificates compared so far": self._latest.certificates,
            "certificates in total": len(self.base.state.certificates),
        }

    async def _compare_all(self, done: Resync, *, gently: bool) -> None:
        self._begun += 1
        self._latest, done.certificates, done.tokens = done, 0, 0
        began = trio.current_time()
        behind, known = await self.base.ring.storage.is_behind(), dict[str, set[str]]()
        if behind:
            for load in (self.teams.load, *self.base.duties.loaders):
                await load()
            await self.picture.discard()
            there = {"certificate": self.base.state.certificates.keys(), "token": self.base.state.tokens.keys()}
            known = {kind: set(ones) for kind, ones in there.items()}
        await self._compare_tokens(done)
        await self._compare(done, await self.picture.everything(), gently=gently and not behind)
        done.seconds = round(trio.current_time() - began, 3)
        if behind:
            self.metrics.rollbacks.inc()
            await self.rollbacks.report(known, done)
            self.base.ring.storage.caught_up()

    async def _compare_tokens(self, done: Resync) -> None:
        with suppress(StaleVersion):  # somebody has just replaced that token
            await self.tokens.settle()  # otherwise a secret that nobody has would replace one that works
        await TokenReconciler(self.base).compare(done, at_once=_AT_ONCE)
        self.base.state.arrival.tokens.set()

    async def _compare(self, done: Resync, found: StorageContent, *, gently: bool = False) -> None:
        """Bring the map in line with what has been found; the rest of it is checked against storage one by one."""
        arrival = self.base.state.arrival
        self.base.state.expect(len(found.entries) + len(found.unread))
        unread, keys = await arrival.expect(map(self._below, found.unread), found.entries)
        read = dict[str, None]()  # not a set: garbage collection goes through each member of that

        async def certificate(key: str) -> None:
            read[key] = None
            await self._compare_certificate(done, self.picture.path_of(key))
            arrival.came([key])

        await self._each(certificate, unread, gently=gently)  # few, unless there is no picture
        await self._each(certificate, await self._publish(found.entries, keys), gently=gently)
        known = Gently(tuple(self.base.state.certificates.keys()))
        rest = [key async for key in known if key not in found.entries and key not in read]
        await self._each(partial(self._withdraw_if_gone, done), rest, gently=gently)

    async def _publish(self, entries: Mapping[str, bytes], keys: Iterable[str]) -> list[str]:
        """Put entries of the picture into the map. Return the keys of those that may have changed in this term."""
        left, turns, keys = list[str](), Checkpoints(), iter(keys)
        while batch := {key: entries[key] for key in islice(keys, _BATCH)}:
            for key in [key for key in batch if self.picture.notes.changed(self.picture.path_of(key))]:
                del batch[key]
                left.append(key)
            self.base.state.publish_texts(batch)
            self.picture.has(batch)
            self.base.state.arrival.came(batch)
            await turns.take()
        return left

    async def _each(self, read: Callable[[str], Awaitable[None]], items: Collection[str], *, gently: bool) -> None:
        async def slowly(item: str) -> None:
            if self._one_at_a_time.statistics().tasks_waiting:
                raise _Awaited
            began = trio.current_time()
            await read(item)
            await trio.sleep(_REST * (trio.current_time() - began))

        await together(slowly if gently else read, items, at_once=1 if gently else _AT_ONCE)

    async def _compare_certificate(self, done: Resync, key: str) -> None:
        known = self.base.state.certificates.get(self._below(key))
        value = (await self.base.storage.get(key)).value
        if not value or not value.get("cert"):  # deleted, or an agent's key backup
            self._withdraw(done, self._below(key), known)
            return
        done.certificates += 1
        try:
            stored = stored_from_json(value)
            proper = keys.certificate_key(self.base.prefix, stored.certificate.id)
        except (ValueError, AcmeManagerError) as error:
            _log.warning(
                "ignoring a secret in storage that is not a valid certificate record. Correct the secret, or move it "
                "out of the storage path for certificates",
                key=key,
                error=str(error),
            )
            return
        if without_pasted_keys(value) is not value:
            self.lifecycle.pasted_keys.found(key, stored.certificate.id)
        if key != proper:
            if keys.old_named_id_from_key(self.base.prefix, key) != stored.certificate.id:
                _log.warning(
                    "ignoring a certificate that is stored at the wrong path. To have it managed, move the secret to "
                    "the path in the 'belongs' field",
                    key=key,
                    belongs=proper,
                )
                return
            await self._migrate(key, proper, stored)
        id = stored.certificate.id.key
        shared = (
            known is not None
            and self.base.state.certificates.is_shared(known.key)
            and id not in self.base.state.unclean
        )
        # An order that was resumed, and has not stored anything yet, hides no earlier certificate.
        new = known is None and self.base.state.certificates.get(id) is None and not self.picture.notes.changed(key)
        if (new or self._untouched(id, known)) and (known != stored.certificate or not shared):
            try:
                self.base.state.publish(stored.certificate)
            except InvalidRequest as error:
                _log.warning(
                    "ignoring a stored certificate whose name is too long; it won't be listed or renewed. Request the "
                    "certificate again with a shorter name",
                    key=key,
                    error=str(error),
                )
                return
            done.certificates_changed.append(stored.certificate.id.key)

    async def _withdraw_if_gone(self, done: Resync, key: str) -> None:
        """Withdraw a certificate that storage does not have."""
        known = self.base.state.certificates.get(key)
        if known is None:
            return
        stored = (await self.base.storage.get(keys.certificate_key(self.base.prefix, known.id))).value
        if not stored:
            self._withdraw(done, key, known)

    def _withdraw(self, done: Resync, key: str, known: Certificate | None) -> None:
        if known is not None and self._untouched(key, known):
            self.base.state.withdraw(key)
            self.issuing.attempts.note_removal(known)
            done.certificates_gone.append(key)
            _log.info(
                "certificate is no longer in storage, so it is no longer renewed. If the removal was not intended, "
                "restore the certificate or request it again",
                key=key,
            )

    def _below(self, key: str) -> str:
        return key.removeprefix(keys.clean_prefix(self.base.prefix) + "/")

    def _untouched(self, key: str, known: Certificate | None) -> bool:
        return not self.base.jobs.busy(key) and self.base.state.certificates.get(key) is known

    async def _migrate(self, key: str, proper: str, stored: StoredCertificate) -> None:
        """Move a named certificate that an early Go version stored below issuer and domain."""
        try:
            await self.base.storage.put(proper, stored_to_json(stored), expected=0)
        except StaleVersion:
            _log.warning(
                "ignoring an outdated copy of a certificate at its former storage path. The path in the 'newer' field "
                "is used instead. No action is needed",
                key=key,
                newer=proper,
            )
            return
        await self.base.storage.delete(key)
        _log.info(
            "certificate moved from the storage path of an earlier release to its current path. No action is needed",
            key=key,
            path=proper,
        )


async def _retry_forever(step: Callable[[], Awaitable[T]]) -> T:
    pauses = iter(_PAUSES)
    while True:
        try:
            return await step()
        except AcmeManagerError as error:
            pause = next(pauses)
            _log.error(
                "can't load certificates and tokens from storage, will retry. Check that storage is reachable and "
                "unsealed",
                error=error,
                retry_in=pause,
            )
            await trio.sleep(pause)


@attrs.frozen(eq=False, repr=False)
class TokenReconciler:
    """The comparison of tokens. Each belongs below its username: who can write there must not create others' tokens."""

    base: Base

    async def compare(self, done: Resync, *, at_once: int) -> None:
        """Compare every token once. Raises StorageUnavailable, StorageDenied, OutcomeUnknown."""
        places = await _places_of_tokens(self.base)
        await together(partial(self._compare_token, done), list(places.items()), at_once=at_once)
        orphans = [token for id, token in self.base.state.tokens.items() if id not in places]
        await together(partial(self._withdraw_if_gone, done), orphans, at_once=at_once)

    async def _compare_token(self, done: Resync, places: tuple[str, Sequence[str]]) -> None:
        known = self.base.state.tokens.get(places[0])
        (key, *older), secret, stored = await _read_token(self.base, *places)
        if self.base.state.tokens.get(places[0]) is not known:
            return  # it has just been replaced or revoked
        if not secret.value:
            self._withdraw(done, known, key)
        else:
            done.tokens += 1
            if stored is None or (token := self._publish(done, known, stored)) is None:
                return
            if token.limits_reading and not secret.value.get("limits_reading"):
                await self._restore_limit(key, token, secret.version)
        await self._delete(older)

    async def _restore_limit(self, key: str, token: Token, version: int) -> None:
        """Limit a token's reading again: while releases mixed, a leader of the first one has replaced it."""
        with suppress(StaleVersion):  # the next comparison does it
            await self.base.storage.put(key, token_to_secret(token), expected=version)
            _log.info(
                "a node with an older release had removed the limit on which certificates this token may read; the "
                "limit is restored. In between, the token may have had wider read access",
                id=token.id,
            )

    def _publish(self, done: Resync, known: Token | None, stored: Token) -> Token | None:
        """Publish a token if it has changed, and return it as it is then; None if it can't be shared."""
        token = self.base.state.still_limited(stored)
        # Older records don't say when a token was made.
        same = known is not None and attrs.evolve(known, updated_at=token.updated_at and known.updated_at) == token
        if not same or not self.base.state.tokens.is_shared(token.id):
            try:
                self.base.state.tokens.publish(token.id, token)
            except InvalidRequest as error:
                _log.warning(
                    "ignoring a stored token whose ID is too long; the token can't be used. Create a new token for "
                    "its client",
                    id=token.id,
                    error=str(error),
                )
                return None
            done.tokens_changed.append(token.id)
        return token

    async def _delete(self, older: Sequence[str]) -> None:
        """Delete older secrets of a token, which would be valid again once the latest one is no longer in Vault."""
        for key in older:
            if not (await self.base.storage.get(key)).value:
                continue
            try:
                await self.base.storage.delete(key)
            except StorageDenied as error:  # the latest one counts in any case
                _log.warning(
                    "storage denied deleting a token's previous secret; check the Vault policy, which must allow the "
                    "server to delete token secrets",
                    key=key,
                    error=str(error),
                )
            else:
                _log.info("deleted a token's previous secret from storage", key=key)

    async def _withdraw_if_gone(self, done: Resync, token: Token) -> None:
        key = keys.token_key(self.base.token_prefix, token.username, token.id)
        if not (await self.base.storage.get(key)).value:  # else it was created after the list was read
            self._withdraw(done, token, key)

    def _withdraw(self, done: Resync, known: Token | None, key: str) -> None:
        if known is not None and self.base.state.tokens.get(known.id) is known:
            self.base.state.tokens.withdraw(known.id)
            done.tokens_gone.append(known.id)
            _log.info(
                "token is no longer in storage, so it is refused from now on. If a client still uses it, give that "
                "client a new token",
                id=known.id,
                key=key,
            )


async def _places_of_tokens(base: Base) -> Mapping[str, Sequence[str]]:
    """Return the paths of all secrets of each token, by its ID."""
    found = defaultdict[str, list[str]](list)
    for key in await base.storage.list(base.token_prefix):
        found[key.rpartition("/")[2]].append(key)
    return found


async def _read_token(base: Base, id: str, places: Sequence[str]) -> tuple[Sequence[str], Versioned, Token | None]:
    """Return where a token is, the latest place first, what is there, and the token unless that has to be ignored."""
    places = await latest_first(base.storage, places)
    secret, token = await base.storage.get(places[0]), None
    try:
        if secret.value:
            token = token_from_json(id, secret.value)
            if places[0] != (proper := keys.token_key(base.token_prefix, token.username, id)):
                raise ValueError(f"the token should be stored at {proper}")
    except (ValueError, InvalidRequest) as error:
        _log.warning(
            "ignoring a secret in storage that is not a valid token record. Correct the secret, or move it out of the "
            "storage path for tokens",
            key=places[0],
            error=str(error),
        )
        return places, secret, None
    return places, secret, token


_PICTURE_INTERVAL = 60.0  # seconds; a run with few changes does nothing
_KEPT_INTERVAL = 30.0  # seconds; a run without a change writes nothing


@attrs.frozen(kw_only=True, eq=False, repr=False)
class LeaderParts:
    """What a new leader begins with."""

    reconciler: Reconciler
    rollbacks: StorageRollbacks
    kept: KeptEntries


def make_leader_parts(
    base: Base,
    issuing: Issuing,
    lifecycle: CertificateServices,
    operations: Operations,
    tokens: Tokens,
    teams: Teams,
) -> LeaderParts:
    """Make what keeps storage and the shared map equal."""
    context, ring, duties = base.context, base.ring, base.duties
    rollbacks = StorageRollbacks(ring, context.clock)
    picture = Picture(base=base, notes=ChangeNotes(base.storage, base.prefix))
    base.storage.changing = picture.notes.changing
    reconciler = Reconciler(
        base=base,
        lifecycle=lifecycle,
        issuing=issuing,
        operations=operations,
        tokens=tokens,
        teams=teams,
        picture=picture,
        metrics=ResyncMetrics(context.registry),
        rollbacks=rollbacks,
    )
    kept = KeptEntries(base=base, prefixes=duties.kept)
    duties.always.run(StatePreload(base=base, picture=picture, teams=teams).run)
    duties.leading.run(picture.notes.run)
    duties.leading.run(partial(kept.lasting, duties.leading.worker(_KEPT_INTERVAL, "limits", kept.save)))
    duties.leading.every(_PICTURE_INTERVAL, "storage picture", picture.update)
    return LeaderParts(reconciler=reconciler, rollbacks=rollbacks, kept=kept)


_PATIENCE = 5.0  # seconds; a cluster that works has a leader by then


@attrs.frozen(kw_only=True, eq=False, repr=False)
class StatePreload:
    """Reads all certificates and tokens once. What storage has but should not is for a leader to put in order."""

    base: Base
    picture: Picture
    teams: Teams

    async def run(self) -> None:
        """Return once this node has its state, from whom ever."""
        told = Told(
            _log,
            "can't load certificates and tokens from storage, will retry. Check that storage is reachable and unsealed",
        )
        while not self.base.state.loaded.is_set():
            with trio.move_on_after(_PATIENCE):
                await self.base.state.loaded.wait()
            if self.base.ring.leader() is None and not isinstance(self.base.ring.why_not(), RingNotReady):
                try:
                    await self.read()
                except AcmeManagerError as error:
                    told.say(error, retry_in=_PATIENCE)

    async def read(self) -> None:
        """Read everything. Raises StorageUnavailable, StorageDenied."""
        certificates, places = list[Certificate](), await _places_of_tokens(self.base)
        found = await self.picture.read() or await self.picture.everything()
        self.base.state.expect(len(found.entries) + len(found.unread), certificates)
        async for text in Gently(found.entries.values()):
            with suppress(ValueError):  # written by a node of another version
                certificates.append(certificate_from_text(text)[0])
        await together(partial(self._certificate, certificates), found.unread, at_once=_AT_ONCE)
        read = await together(lambda one: _read_token(self.base, *one), list(places.items()), at_once=_AT_ONCE)
        tokens = [token for _, _, token in read if token is not None]
        teams = await self.teams.stored()
        if not self.base.state.loaded.is_set():
            for owner, team in teams.items():
                self.base.state.teams.put(owner, team)
            await self.base.state.preload(certificates, tokens)
            _log.info(
                "the cluster has no leader yet, so this node read the certificates and tokens directly from storage",
                certificates=len(certificates),
                tokens=len(tokens),
            )

    async def _certificate(self, found: list[Certificate], key: str) -> None:
        value = (await self.base.storage.get(key)).value
        if value and value.get("cert"):
            try:
                certificate = certificate_from_json(value)
                if key == keys.certificate_key(self.base.prefix, certificate.id):
                    found.append(certificate)
            except (ValueError, AcmeManagerError) as error:
                _log.debug(
                    "ignoring a secret in storage that is not a valid certificate record. Correct the secret, or move "
                    "it out of the storage path for certificates",
                    key=key,
                    error=str(error),
                )


_MOST = SECRET - 16 * 1024  # bytes


@attrs.define(kw_only=True, eq=False, repr=False)
class KeptEntries:
    """Entries of the shared map that decide who may do what, but change too often for a record each.

    The map lasts as long as any node runs. So the leader writes them into a single record, at most twice a minute and
    when the node stops, and the first leader of a cluster that starts anew reads that before it takes orders. A crash
    of all nodes can lose the last half minute.

    `prefixes` say which entries it keeps.
    """

    base: Base
    prefixes: Sequence[str]
    _written: Mapping[str, str] | None = attrs.field(default=None, init=False)

    @property
    def _records(self) -> Records[Mapping[str, str]]:
        return self.base.records(
            keys.KEPT_ENTRIES,
            lambda record: msgspec.json.decode(str(record.get("entries")), type=dict[str, str]),
            lambda entries: {"entries": json.dumps(entries)},
        )

    async def restore(self) -> None:
        """Share what storage has, if this is a new cluster's first leader. Raises NotLeader, NoQuorum."""
        found, _ = await _retry_forever(self._records.get)
        for key, value in (found or {}).items():
            if key.startswith(tuple(self.prefixes)) and self.base.ring.get(key) is None:
                self.base.ring.put(key, value.encode())

    async def save(self) -> None:
        """Write them if they have changed. Raises StorageUnavailable, StorageDenied."""
        entries = self._entries()
        while entries != self._written:
            with suppress(StaleVersion):
                await self._records.put(entries)
                self._written = entries

    async def lasting(self, saving: Callable[[], Awaitable[None]]) -> None:
        """Run the loop that saves them regularly, and save them once more if the node stops. Never returns."""
        self._written = None  # another leader may have written since
        await saved_at_the_end(self.base.ring, self.save, saving)

    def _entries(self) -> Mapping[str, str]:
        found, size = dict[str, str](), 0
        for prefix in self.prefixes:
            for key, value in sorted(self.base.ring.items(prefix)):
                size += len(json.dumps([key, value.decode()])) + 2
                if size > _MOST:
                    _log.warning(
                        "cluster state (such as the list of revoked keys) is too large to save completely. No restart "
                        "is needed, but never stop all nodes at once, or the unsaved part is lost",
                        stored=len(found),
                    )
                    return found
                found[key] = value.decode()
        return found
